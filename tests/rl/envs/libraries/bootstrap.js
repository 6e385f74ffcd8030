import 'bootstrap';
import 'bootstrap/dist/css/bootstrap.css';
import { animals, name, people, report, root } from './common.js';

const each = (values, render) => values.map(render).join('');
const opener = (kind) => `<button class="btn" data-bs-toggle="${kind}" data-bs-target="#target">Open</button>`;
const tall = '<p style="height: 3000px"></p>';

const pages = {
  modal: `${opener('modal')}${tall}<div id="target" class="modal fade" tabindex="-1">
    <div class="modal-dialog modal-dialog-scrollable"><div class="modal-content">
    <div class="modal-header">Terms<button class="btn-close" aria-label="Close"></button></div>
    <div class="modal-body"><p style="height: 1200px"></p><button onclick="report(scrollY)">OK</button></div></div></div></div>`,
  drawer: `${opener('offcanvas')}${tall}<div id="target" class="offcanvas offcanvas-end" tabindex="-1">
    <div class="form-floating"><input id="note" class="form-control" placeholder="" onchange="report(value)">
    <label for="note">Note</label></div></div>`,
  rows: `<table class="table">${each(people, (person) => `<tr><td>${person}<td><div class="dropdown">
    <button class="btn dropdown-toggle" data-bs-toggle="dropdown">Actions</button><ul class="dropdown-menu">
    <li><a class="dropdown-item" href="#" onclick="report('${person}')">Delete</a></ul></div>`)}</table>`,
  tabs: `<nav class="nav nav-tabs" role="tablist">${each(animals, (a) =>
    `<button class="nav-link" role="tab" data-bs-toggle="tab" data-bs-target="#${a}">${a}</button>`)}</nav>
    <div class="tab-content">${each(animals, (a) =>
    `<div id="${a}" class="tab-pane fade"><button onclick="report('${a}')">Feed</button></div>`)}</div>`,
  accordion: `<div class="accordion">${each(animals, (a) => `<div class="accordion-item">
    <button class="accordion-button collapsed" data-bs-toggle="collapse" data-bs-target="#${a}">${a}</button>
    <div id="${a}" class="collapse"><button onclick="report('${a}')">Feed</button></div></div>`)}</div>`,
  form: `<form onsubmit="report([...new FormData(this).values()]); return false">
    <label>Title <input name="title" class="form-control" title="Short" placeholder="Text"></label>
    <input name="count" type="number" class="form-control" title="Count" placeholder="Number">
    <div class="form-check form-switch"><input id="a" name="a" value="true" class="form-check-input" type="checkbox" role="switch">
    <label for="a">Public</label></div>
    <input id="b" name="b" value="true" class="btn-check" type="checkbox"><label class="btn" for="b">Urgent</label>
    ${each(animals, (a) => `<input id="${a}" name="c" value="${a}" class="btn-check" type="radio"><label class="btn" for="${a}">${a}</label>`)}
    <input type="search" aria-label="Find" form="other"><select aria-label="Size" class="form-select"><option>S</select>
    <button class="btn">Save<span class="badge" aria-hidden="true">3</span></button></form>`,
};
window.report = report;
root.innerHTML = pages[name];
