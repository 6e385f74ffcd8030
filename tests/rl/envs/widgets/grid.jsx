import { createGrid, ModuleRegistry, AllCommunityModule } from 'ag-grid-community';
ModuleRegistry.registerModules([AllCommunityModule]);
const app = document.getElementById('app');
app.style.height = '300px';
createGrid(app, {
  rowData: [
    { name: 'Ada', city: 'Rome' },
    { name: 'Bob', city: 'Oslo' },
  ],
  columnDefs: [{ field: 'name' }, { field: 'city', editable: true }],
  onCellValueChanged: (e) => {
    window.saved = e.data.name + e.data.city;
  },
  onRowClicked: (e) => {
    if (location.hash === '#row') window.saved = e.data.name;
  },
});
