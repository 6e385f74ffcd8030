import ace from 'ace-builds/src-noconflict/ace.js';
import 'ace-builds/src-noconflict/mode-html.js';
import CodeMirror from 'codemirror';
import 'codemirror/addon/edit/closebrackets.js';
import 'codemirror/addon/edit/closetag.js';
import 'codemirror/lib/codemirror.css';
import 'codemirror/mode/xml/xml.js';
import Quill from 'quill';
import 'quill/dist/quill.core.css';

// Each function opens an editor on a text, and returns a reader of what it would save.
window.editors = {
  quill: (box, text) => {
    const editor = new Quill(box);
    editor.setText(text);
    // The text alone would not show that a shortcut has made a list of it.
    const isPlain = () => editor.getContents().ops.every((op) => !op.attributes);
    return () => (isPlain() ? editor.getText().replace(/\n$/, '') : editor.getSemanticHTML());
  },
  codemirror: (box, text) => {
    const editor = CodeMirror(box, { value: text, mode: 'text/html', autoCloseTags: true, autoCloseBrackets: true });
    return () => editor.getValue();
  },
  ace: (box, text) => {
    box.style.height = '200px';
    const editor = ace.edit(box, { value: text, mode: 'ace/mode/html', useWorker: false });
    return () => editor.getValue();
  },
};
