// Rewrites a date or a time in the form that a field accepts.

const MONTHS = 'january february march april may june july august september october november december'.split(' ');
const pad = (number) => String(number).padStart(2, '0');

// Returns { year, month, day, inWords }, where the day may be missing; null if there is no date.
const parseDate = (text) => {
  const make = (year, month, day, inWords = false) => ({ year, month: pad(month), day: day && pad(day), inWords });
  let match;
  if ((match = text.match(/(\d{4})[-/.](\d\d?)(?:[-/.](\d\d?))?/))) return make(match[1], match[2], match[3]);
  if ((match = text.match(/(\d\d?)\.(\d\d?)\.(\d{4})/))) return make(match[3], match[2], match[1]);
  // The month comes first where it can, as in the browser's American fields.
  if ((match = text.match(/(\d\d?)[-/](\d\d?)[-/](\d{4})/)))
    return match[1] > 12 ? make(match[3], match[2], match[1]) : make(match[3], match[1], match[2]);
  const words = text.toLowerCase().match(/[a-z]{3,}/g) ?? [];
  const month = MONTHS.findIndex((name) => words.some((word) => name.startsWith(word))) + 1;
  const numbers = text.replace(TIME, ' ').match(/\d+/g) ?? [];
  const year = numbers.find((number) => number.length === 4);
  return month && year ? make(year, month, numbers.find((number) => number.length <= 2), true) : null;
};
const TIME = /(?<!\d)(\d\d?)(?::(\d\d)(:\d\d)?\s*(?:([ap])\.?m\b)?|\s*([ap])\.?m\b)/i;
const parseTime = (text) => {
  const [, hour, minute = '00', second = '', ...halves] = text.match(TIME) ?? [];
  const half = halves.find(Boolean)?.toLowerCase();
  return hour && `${pad(half ? (hour % 12) + 12 * (half === 'p') : hour)}:${minute}${second}`;
};

// Returns the value for a native date or time field, or the text itself.
const toNativeValue = (type, text) => {
  const date = parseDate(text);
  const day = date?.day && `${date.year}-${date.month}-${date.day}`;
  return {
    date: day,
    month: date && `${date.year}-${date.month}`,
    time: parseTime(text),
    'datetime-local': day && `${day}T${parseTime(text) ?? '00:00'}`,
  }[type] || text;
};
const DATE_PATTERN = /^(yyyy|mm|dd)\W(mm|dd)\W(yyyy|mm|dd)$/i;
// Returns the text for a library's date field: in the form of its placeholder, else ISO 8601.
const toFieldText = (e, text) => {
  const date = e.localName === 'input' && parseDate(text);
  if (!date?.day || parseTime(text)) return text;
  const parts = { yyyy: date.year, mm: date.month, dd: date.day };
  const format = (pattern) => pattern.replace(/yyyy|mm|dd/gi, (part) => parts[part.toLowerCase()]);
  if (DATE_PATTERN.test(e.placeholder) && (date.inWords || /^\d{4}/.test(text))) return format(e.placeholder);
  const classes = [e, e.parentElement, e.parentElement?.parentElement].map((p) => p?.className).join(' ');
  const isPicker = /(?<![a-z])date|Date|picker|flatpickr|calendar/.test(classes);
  if (!isPicker || !date.inWords) return text;
  return format(e.matches('.hasDatepicker') ? 'mm/dd/yyyy' : 'yyyy-mm-dd'); // jQuery UI's default
};
