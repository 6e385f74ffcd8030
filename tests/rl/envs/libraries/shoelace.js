import '@shoelace-style/shoelace';
import '@shoelace-style/shoelace/dist/themes/light.css';
import { animals, cities, name, report, root } from './common.js';

const each = (values, render) => values.map(render).join('');
const select = (label, values) => `<sl-select label="${label}">${each(values, (value) =>
  `<sl-option value="${value.replace(' ', '_')}">${value}</sl-option>`)}</sl-select>`;
const opener = '<sl-button onclick="panel.show()">Open</sl-button><p style="height: 3000px"></p>';

const pages = {
  select: select('Animal', animals),
  long: select('City', cities.slice(0, 40)),
  form: `<form onsubmit="report([...new FormData(this).values()]); return false">
    <sl-input name="title" label="Title" clearable></sl-input><sl-input name="count" label="Count" type="number"></sl-input>
    <sl-switch name="a" value="true">Public</sl-switch><sl-checkbox name="b" value="true">Urgent</sl-checkbox>
    <sl-radio-group name="c" label="Animal">${each(animals, (a) => `<sl-radio value="${a}">${a}</sl-radio>`)}</sl-radio-group>
    <sl-button type="submit">Save</sl-button></form>`,
  modal: `${opener}<sl-dialog id="panel" label="Terms"><p style="height: 1200px"></p>
    <sl-button onclick="report(scrollY)">OK</sl-button></sl-dialog>`,
  drawer: `${opener}<sl-drawer id="panel" label="Edit"><sl-input placeholder="Note"></sl-input></sl-drawer>`,
  dropdown: `<sl-dropdown><sl-button slot="trigger" caret>More</sl-button><sl-menu><sl-menu-item>Pets
    <sl-menu slot="submenu">${each(animals, (a) => `<sl-menu-item onclick="report('${a}')">${a}</sl-menu-item>`)}</sl-menu>
    </sl-menu-item></sl-menu></sl-dropdown>`,
  tabs: `<sl-tab-group>${each(animals, (a) => `<sl-tab slot="nav" panel="${a}">${a}</sl-tab>
    <sl-tab-panel name="${a}"><sl-button onclick="report('${a}')">Feed</sl-button></sl-tab-panel>`)}</sl-tab-group>`,
  accordion: each(animals, (a) => `<sl-details summary="${a}"><sl-button onclick="report('${a}')">Feed</sl-button></sl-details>`),
  tree: `<sl-tree><sl-tree-item>Pets${each(animals, (a) =>
    `<sl-tree-item onclick="report('${a}')">${a}</sl-tree-item>`)}</sl-tree-item></sl-tree>`,
};
window.report = report;
root.innerHTML = pages[name];
if (name !== 'form') root.addEventListener('sl-change', ({ target }) => report(target.value.replace('_', ' ')));
