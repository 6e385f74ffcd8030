import '@material/web/select/outlined-select.js';
import '@material/web/select/select-option.js';
import '@material/web/textfield/outlined-text-field.js';
import '@material/web/checkbox/checkbox.js';
import flatpickr from 'flatpickr';
import 'flatpickr/dist/flatpickr.css';
import Inputmask from 'inputmask';
import IMask from 'imask';
import { Editor } from '@tiptap/core';
import Kit from '@tiptap/starter-kit';
import Swal from 'sweetalert2';
import * as Consent from 'vanilla-cookieconsent';
import 'vanilla-cookieconsent/dist/cookieconsent.css';
import Tom from 'tom-select';
import 'tom-select/dist/css/tom-select.css';
const app = document.getElementById('app'),
  $ = (s) => document.querySelector(s);
const show = (html, read) => {
  app.innerHTML = html + '<p style="margin-top:400px"><button id=save>Save</button>';
  $('#save').onclick = () => {
    window.saved = read();
  };
};
const field = (name) => show(`<label for=x>${name}</label> <input id=x>`, () => $('#x').value);
({
  mdselect: () =>
    show(
      '<md-outlined-select id=x label=Tags><md-select-option value=red><div slot=headline>red</div></md-select-option><md-select-option value=blue><div slot=headline>blue</div></md-select-option></md-outlined-select>',
      () => $('#x').value,
    ),
  mdform: () =>
    show(
      '<md-outlined-text-field id=x label=Name value=old></md-outlined-text-field><label><md-checkbox id=y></md-checkbox>Active</label>',
      () => $('#x').value + $('#y').checked,
    ),
  flatpickr: () => {
    field('Due');
    flatpickr('#x', { defaultDate: '2027-03-01' });
  },
  inputmask: () => {
    field('Phone');
    Inputmask('(999) 999-9999').mask($('#x'));
  },
  imask: () => {
    field('Phone');
    IMask($('#x'), { mask: '(000) 000-0000' });
  },
  tiptap: () => {
    show('<div id=x></div>', () => e.getText());
    const e = new Editor({
      element: $('#x'),
      extensions: [Kit],
      content: '<p>old</p><p>text</p>',
      editorProps: { attributes: { 'aria-label': 'Note' } },
    });
  },
  swal: () => {
    app.innerHTML = '<button>Delete</button>';
    $('button').onclick = () =>
      Swal.fire({ title: 'Sure?', showCancelButton: true, confirmButtonText: 'Yes' }).then((r) => {
        window.saved = r.isConfirmed;
      });
  },
  consent: () => {
    field('Name');
    Consent.run({
      hideFromBots: false,
      disablePageInteraction: true,
      categories: { necessary: { enabled: true } },
      language: {
        default: 'en',
        translations: {
          en: {
            consentModal: { title: 'Cookies', description: 'We use them.', acceptAllBtn: 'Accept' },
            preferencesModal: { sections: [] },
          },
        },
      },
    });
  },
  tom: () => {
    show('<label for=x>Tags</label><select id=x multiple><option>red<option>green<option>blue</select>', () =>
      t.getValue(),
    );
    const t = new Tom('#x');
  },
  feed: () => {
    app.innerHTML = '<ul></ul><div id=end style="height:5px"></div>';
    let n = 0;
    new IntersectionObserver(async ([e]) => {
      if (!e.isIntersecting) return;
      await fetch('/cities?q=' + n);
      for (let i = 0; i < 20; i++) {
        const k = ++n,
          li = document.createElement('li');
        li.style.height = '60px';
        li.innerHTML = `Post ${k} <button>Like</button>`;
        li.lastChild.onclick = () => {
          window.saved = k;
        };
        $('ul').append(li);
      }
    }).observe($('#end'));
  },
  frame: () => {
    show(
      '<iframe title=Card srcdoc="<label>Number <input></label>"></iframe>',
      () => $('iframe').contentDocument.querySelector('input').value,
    );
  },
})[location.hash.slice(1)]();
