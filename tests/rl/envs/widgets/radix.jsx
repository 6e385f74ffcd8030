import { useState } from 'react';
import { createRoot } from 'react-dom/client';
import * as S from '@radix-ui/react-select';
import * as L from '@radix-ui/react-slider';
import * as M from '@radix-ui/react-dropdown-menu';
import { Listbox, ListboxButton, ListboxOptions, ListboxOption } from '@headlessui/react';
import Otp from 'react-otp-input';
import Picker from 'react-datepicker';
import 'react-datepicker/dist/react-datepicker.css';
const TAGS = ['red', 'green', 'blue'],
  box = { background: 'white', border: '1px solid', padding: 8 };
const CASES = {
  select: (v, set) => (
    <S.Root onValueChange={set}>
      <S.Trigger aria-label="Tags">
        <S.Value placeholder="Choose" />
      </S.Trigger>
      <S.Portal>
        <S.Content style={box}>
          <S.Viewport>
            {TAGS.map((t) => (
              <S.Item key={t} value={t}>
                <S.ItemText>{t}</S.ItemText>
              </S.Item>
            ))}
          </S.Viewport>
        </S.Content>
      </S.Portal>
    </S.Root>
  ),
  slider: (v, set) => (
    <L.Root
      value={[v ?? 10]}
      onValueChange={([x]) => set(x)}
      style={{ position: 'relative', display: 'flex', width: 300, height: 20 }}
    >
      <L.Track style={{ flexGrow: 1, background: 'gray' }} />
      <L.Thumb aria-label="Volume" style={{ display: 'block', width: 20, height: 20, background: 'black' }} />
    </L.Root>
  ),
  menu: (v, set) => (
    <M.Root>
      <M.Trigger>Actions</M.Trigger>
      <M.Portal>
        <M.Content style={box}>
          <M.Item onSelect={() => set('deleted')}>Delete</M.Item>
        </M.Content>
      </M.Portal>
    </M.Root>
  ),
  multi: (v, set) => (
    <Listbox multiple value={v ?? []} onChange={set}>
      <ListboxButton>Tags</ListboxButton>
      <ListboxOptions anchor="right" style={box}>
        {TAGS.map((t) => (
          <ListboxOption key={t} value={t}>
            {t}
          </ListboxOption>
        ))}
      </ListboxOptions>
    </Listbox>
  ),
  otp: (v, set) => (
    <Otp
      value={v ?? ''}
      onChange={set}
      numInputs={6}
      inputStyle={{ width: 30 }}
      renderInput={(p) => <input {...p} />}
    />
  ),
  date: (v, set) => (
    <label>
      Due{' '}
      <Picker
        selected={v ? new Date(v + 'T12:00') : null}
        onChange={(d) => set(d?.getFullYear() > 999 ? d.toLocaleDateString('sv') : undefined)}
      />
    </label>
  ),
};
function App() {
  const [v, set] = useState();
  return (
    <div style={{ padding: 40 }}>
      {CASES[location.hash.slice(1)](v, set)}
      <p style={{ marginTop: 400 }}>
        <button
          onClick={() => {
            window.saved = v;
          }}
        >
          Save
        </button>
      </p>
    </div>
  );
}
createRoot(document.getElementById('app')).render(<App />);
