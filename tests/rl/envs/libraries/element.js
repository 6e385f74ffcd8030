import ElementPlus, { ElMessageBox } from 'element-plus';
import 'element-plus/dist/index.css';
import { createApp } from 'vue/dist/vue.esm-bundler.js';
import { animals, cities, name, people, report, root } from './common.js';

const field = (label, control) => `<el-form style="width: 400px"><el-form-item label="${label}">${control}</el-form-item></el-form>`;
const select = (values, attributes = '') => `<el-select v-model="value" @change="report" ${attributes}>
  <el-option v-for="item in ${values}" :value="item" /></el-select>`;
const opener = '<el-button @click="open = true">Open</el-button><p style="height: 3000px" />';

const pages = {
  select: field('Animal', select('animals')),
  long: field('City', select('cities')),
  search: field('City', select('cities', 'filterable')),
  virtual: field('City', '<el-select-v2 v-model="value" :options="toOptions(cities)" @change="report" />'),
  autocomplete: field('Animal', '<el-autocomplete v-model="value" :fetch-suggestions="suggest" @select="report($event.value)" />'),
  date: field('Due', '<el-date-picker v-model="value" value-format="YYYY-MM-DD" @change="report" />'),
  form: `<el-form><el-form-item label="Title"><el-input v-model="form.title" clearable /></el-form-item>
    <el-form-item label="Count"><el-input-number v-model="form.count" /></el-form-item>
    <el-form-item label="Public"><el-switch v-model="form.public" /></el-form-item>
    <el-checkbox v-model="form.urgent">Urgent</el-checkbox>
    <el-radio-group v-model="form.animal"><el-radio v-for="a in animals" :value="a">{{ a }}</el-radio></el-radio-group>
    <el-button @click="report(Object.values(form))">Save</el-button></el-form>`,
  modal: `${opener}<el-dialog v-model="open" title="Terms"><p style="height: 1200px" />
    <el-button @click="report(scrolled())">OK</el-button></el-dialog>`,
  drawer: `${opener}<el-drawer v-model="open" title="Edit">
    <el-input v-model="value" placeholder="Note" @keyup.enter="report(value)" /></el-drawer>`,
  message: '<el-button @click="ask">Rename</el-button>',
  popconfirm: `<el-table :data="toOptions(people)"><el-table-column prop="value" label="Name" />
    <el-table-column v-slot="{ row }"><el-popconfirm title="Really?" @confirm="report(row.value)">
    <template #reference><el-button>Delete</el-button></template></el-popconfirm></el-table-column></el-table>`,
  dropdown: `<el-dropdown @command="report"><span>More</span><template #dropdown><el-dropdown-menu>
    <el-dropdown-item v-for="a in animals" :command="a">{{ a }}</el-dropdown-item></el-dropdown-menu></template></el-dropdown>`,
  menu: `<el-menu @select="report"><el-sub-menu index="Pets"><template #title>Pets</template>
    <el-menu-item v-for="a in animals" :index="a">{{ a }}</el-menu-item></el-sub-menu></el-menu>`,
  tabs: `<el-tabs><el-tab-pane v-for="a in animals" :label="a">
    <el-button @click="report(a)">Feed</el-button></el-tab-pane></el-tabs>`,
  tree: `<el-tree :data="[{ label: 'Pets', children: toOptions(animals) }]" @node-click="report($event.label)" />`,
  pagination: '<el-pagination :total="50" layout="prev, pager, next" @current-change="report" />',
};
const toOptions = (values) => values.map((value) => ({ value, label: value }));
createApp({
  template: pages[name],
  data: () => {
    const form = { title: '', count: 1, public: false, urgent: false, animal: '' };
    return { animals, cities, people, form, value: '', open: false };
  },
  methods: {
    report,
    toOptions,
    scrolled: () => scrollY,
    suggest: (text, show) => show(toOptions(animals.filter((animal) => text && animal.startsWith(text)))),
    ask: () => ElMessageBox.prompt('New name').then(({ value }) => report(value)),
  },
}).use(ElementPlus).mount(root);
