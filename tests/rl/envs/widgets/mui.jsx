import { useState } from 'react';
import { createRoot } from 'react-dom/client';
import {
  Select,
  MenuItem,
  InputLabel,
  FormControl,
  Button,
  Autocomplete,
  TextField,
  Slider,
  Rating,
  Switch,
  FormControlLabel,
  Table,
  TableBody,
  TableRow,
  TableCell,
} from '@mui/material';
import { LocalizationProvider } from '@mui/x-date-pickers/LocalizationProvider';
import { DatePicker } from '@mui/x-date-pickers/DatePicker';
import { AdapterDayjs } from '@mui/x-date-pickers/AdapterDayjs';
import { DataGrid } from '@mui/x-data-grid';
const TAGS = ['red', 'green', 'blue'],
  ROWS = [
    { id: 1, name: 'Ada', city: 'Rome' },
    { id: 2, name: 'Bob', city: 'Oslo' },
  ];
const list = (multiple) => (v, set) => (
  <FormControl sx={{ width: 300 }}>
    <InputLabel id="l">Tags</InputLabel>
    <Select
      labelId="l"
      label="Tags"
      multiple={multiple}
      value={v ?? (multiple ? [] : '')}
      onChange={(e) => set(e.target.value)}
    >
      {TAGS.map((t) => (
        <MenuItem key={t} value={t}>
          {t}
        </MenuItem>
      ))}
    </Select>
  </FormControl>
);
let timer;
function Search({ set }) {
  const [o, setO] = useState([]);
  return (
    <Autocomplete
      sx={{ width: 300 }}
      options={o}
      filterOptions={(x) => x}
      onChange={(_, v) => set(v)}
      onInputChange={(_, q) => {
        clearTimeout(timer);
        timer = setTimeout(
          () =>
            fetch('/cities?q=' + q)
              .then((r) => r.json())
              .then(setO),
          400,
        );
      }}
      renderInput={(p) => <TextField {...p} label="City" />}
    />
  );
}
const CASES = {
  select: list(false),
  multi: list(true),
  search: (v, set) => <Search set={set} />,
  date: (v, set) => (
    <LocalizationProvider dateAdapter={AdapterDayjs}>
      <DatePicker label="Due" onChange={(d) => set(d?.isValid() ? d.format('YYYY-MM-DD') : null)} />
    </LocalizationProvider>
  ),
  slider: (v, set) => (
    <Slider sx={{ width: 300 }} aria-label="Volume" value={v ?? 10} onChange={(_, x) => set(x)} />
  ),
  rating: (v, set) => <Rating value={v ?? 0} onChange={(_, x) => set(x)} />,
  toggle: (v, set) => (
    <FormControlLabel label="Active" control={<Switch onChange={(e) => set(e.target.checked)} />} />
  ),
  row: (v, set) => (
    <Table>
      <TableBody>
        {ROWS.map((r) => (
          <TableRow hover key={r.id} onClick={() => set(r.name)}>
            <TableCell>{r.name}</TableCell>
            <TableCell>{r.city}</TableCell>
          </TableRow>
        ))}
      </TableBody>
    </Table>
  ),
  grid: (v, set) => (
    <div style={{ height: 250 }}>
      <DataGrid
        rows={ROWS}
        columns={[{ field: 'name' }, { field: 'city', editable: true }]}
        processRowUpdate={(r) => (set(r.name + r.city), r)}
      />
    </div>
  ),
  clear: (v, set) => (
    <TextField label="Phone" defaultValue="555 0100" onChange={(e) => set(e.target.value)} />
  ),
};
function App() {
  const [v, set] = useState();
  return (
    <div style={{ padding: 40 }}>
      {CASES[location.hash.slice(1)](v, set)}
      <p>
        <Button
          onClick={() => {
            window.saved = v;
          }}
        >
          Save
        </Button>
      </p>
    </div>
  );
}
createRoot(document.getElementById('app')).render(<App />);
