import { DeleteOutlined, EditOutlined } from '@ant-design/icons';
import {
  AutoComplete, Button, Card, Cascader, Checkbox, DatePicker, Drawer, Dropdown, Form, Input, InputNumber,
  Menu, Modal, Pagination, Popconfirm, Radio, Select, Switch, Table, Tabs, Tree,
} from 'antd';
import React, { useState } from 'react';
import { createRoot } from 'react-dom/client';
import { animals, cities, name, people, report, root } from './common.js';

const toOptions = (values) => values.map((value) => ({ value, label: value, key: value }));
const Field = ({ label, children }) => (
  <Form style={{ width: 400 }}><Form.Item label={label} name="field" required>{children}</Form.Item></Form>
);
const Opener = ({ render }) => {
  const [open, setOpen] = useState(false);
  return <><Button onClick={() => setOpen(true)}>Open</Button><p style={{ height: 3000 }} />{render(open)}</>;
};
const rows = people.map((key) => ({ key }));
const nameColumn = { title: 'Name', dataIndex: 'key' };
const renderActions = (_, { key }) => (
  <><Button icon={<EditOutlined />} />
    <Popconfirm title="Really?" onConfirm={() => report(key)}><a>Delete</a></Popconfirm></>
);

const pages = {
  select: <Field label="Animal"><Select options={toOptions(animals)} onChange={report} /></Field>,
  multiple: <Field label="Animal"><Select mode="multiple" options={toOptions(animals)} onChange={report} /></Field>,
  virtual: <Field label="City"><Select options={toOptions(cities)} onChange={report} /></Field>,
  search: <Field label="City"><Select showSearch options={toOptions(cities)} onChange={report} /></Field>,
  autocomplete: <Field label="Animal"><AutoComplete filterOption options={toOptions(animals)} onSelect={report} /></Field>,
  cascader: (
    <Field label="Kind">
      <Cascader options={[{ value: 'Pets', label: 'Pets', children: toOptions(animals) }]} onChange={report} />
    </Field>
  ),
  date: <Field label="Due"><DatePicker onChange={(_, text) => report(text)} /></Field>,
  form: (
    <Form onFinish={(values) => report(Object.values(values))}>
      <Form.Item label="Title" name="title" rules={[{ required: true }]}><Input allowClear /></Form.Item>
      <Form.Item label="Count" name="count"><InputNumber /></Form.Item>
      <Form.Item label="Public" name="public"><Switch /></Form.Item>
      <Form.Item name="urgent" valuePropName="checked"><Checkbox>Urgent</Checkbox></Form.Item>
      <Form.Item name="animal"><Radio.Group optionType="button" options={animals} /></Form.Item>
      <Button htmlType="submit">Save</Button>
    </Form>
  ),
  modal: <Opener render={(open) => <Modal open={open} title="Terms" onOk={() => report(scrollY)}><p style={{ height: 1200 }} /></Modal>} />,
  drawer: <Opener render={(open) => <Drawer open={open} title="Edit"><Input placeholder="Note" onPressEnter={(e) => report(e.target.value)} /></Drawer>} />,
  popconfirm: <Table dataSource={rows} columns={[nameColumn, { title: 'Actions', render: renderActions }]} />,
  selection: <Table dataSource={rows} columns={[nameColumn]} rowSelection={{ onChange: report }} />,
  cards: people.map((key) => (
    <Card key={key} title={key} actions={[<EditOutlined />, <DeleteOutlined onClick={() => report(key)} />]} />
  )),
  dropdown: <Dropdown menu={{ items: toOptions(animals), onClick: ({ key }) => report(key) }}><a>More</a></Dropdown>,
  menu: <Menu mode="horizontal" items={[{ key: 'Pets', label: 'Pets', children: toOptions(animals) }]} onClick={({ key }) => report(key)} />,
  tabs: <Tabs items={animals.map((key) => ({ key, label: key, children: <Button onClick={() => report(key)}>Feed</Button> }))} />,
  tree: <Tree treeData={[{ key: 'Pets', title: 'Pets', children: animals.map((key) => ({ key, title: key })) }]} onSelect={report} />,
  pagination: <Pagination total={50} onChange={(page) => page > 3 && report(page)} />,
};
createRoot(root).render(pages[name]);
