// The query string names the page to show, and `window.result` is what it has received.
export const name = location.search.slice(1);
export const report = (value) => { window.result = String(value); };
export const root = document.body.appendChild(document.createElement('div'));
export const animals = ['Cat', 'Dog', 'Tiger'];
export const cities = Array.from({ length: 200 }, (_, i) => `City ${i}`);
export const people = ['Ada', 'Bob', 'Bo', 'Cy'];
