// The form for the common settings of a site. It edits the same draft as the config editor.

import { field, input, select, toggle } from './forms.js';
import { HTTPS, KEY_HEADER, PRESETS, SETTINGS, checkKeys, edited, list as split, urlOf } from './settings.js';
import { coded, h, press, put } from './ui.js';

const PLAIN_HTTP = { '': 'Redirect once there is a certificate', redirect: 'Always redirect to HTTPS', allow: 'Serve', refuse: 'Refuse' };
const UNITS = { s: 'second', m: 'minute', h: 'hour' };
const RATE = '20/s';
const COUNTS = { all: 'All requests', misses: 'Cache misses' };
/** The lists of rows. `actions` are the choices with and without a value, and `names` the keys that each one writes. */
const HEADERS = {
  legend: 'Response headers', more: 'Add a header', actions: ['Set', 'Remove'], names: ['headers', 'headers', 'value'],
  labels: ['Header action', 'Header name', 'Header value'], placeholders: ['Name', 'Value'],
};
const PATHS = {
  legend: 'Rules by path', more: 'Add a path', actions: ['Cache for', 'Bypass'], names: ['rule.path', 'bypass.paths', 'rule.ttl_override'],
  labels: ['Path action', 'Path', 'Path lifetime'], placeholders: ['/news/ or *.css', 'such as 10m or 1d'],
  note: '“Bypass” takes precedence. “Cache for” overrides the origin’s lifetime, and all visitors get the same copy. A new rule therefore '
    + 'withholds cookies from the origin: if visitors log in, name the session cookie below.',
};

/** Returns a setting's options, and its current value if that is not among them. */
const including = (options, value) => (value in options ? options : { ...options, [value]: value });

/**
 * `changed(site)` receives the whole site after each edit. `show(site)` fills the form, and `mark(error)` highlights the
 * field that a validation error refers to, and returns its label.
 */
export function siteForm({ changed, isFixed }) {
  const element = h('fieldset', { class: 'settings', disabled: isFixed });

  function show(site) {
    // Edits are applied to the site as it was shown, so that a half-typed value cannot drop any of its keys.
    const values = {};
    const read = (name) => SETTINGS[name].read(site);
    const set = (name, value) => {
      values[name] = value;
      changed(edited(site, values));
    };
    const bound = (control) => {
      control.value = read(control.name);
      control.addEventListener('input', () => set(control.name, control.value));
      return control;
    };
    const list = (name, options) => bound(select(name, including(options, read(name))));
    const cookies = (name, placeholder) => input(name, placeholder, { value: read(name).join(', '), oninput: ({ target }) => set(name, split(target.value)) });
    const paths = rowList(PATHS, [...read('bypass.paths').map((path) => [path, false]), ...read('lifetimes')], (rows) => {
      values['bypass.paths'] = rows.filter(([path, ttl]) => path && ttl === false).map(([path]) => path);
      set('lifetimes', rows.filter(([path, ttl]) => path && ttl !== false));
    });
    const flag = (name, label, note) => toggle(label, note, read(name) !== null, (isOn) => set(name, isOn ? {} : null)).element;
    const group = (title, ...content) => h('section', h('h3', title), h('div', content));

    const preset = list('preset', Object.fromEntries(Object.entries(PRESETS).map(([key, [title]]) => [key, title])));
    const about = h('span'), describe = () => { about.textContent = PRESETS[preset.value]?.[1] ?? ''; };
    preset.addEventListener('input', describe);
    describe();

    const focused = element.contains(document.activeElement) && document.activeElement.name;
    put(element,
      group('Hosts and origins', h('div', { class: 'fields' },
        field('Hosts', bound(input('hosts')), 'The domain names that visitors use, separated by commas.'),
        field('Origins', bound(input('origins')), 'The servers that edges fetch from, separated by commas.'),
        field('Tunnel', bound(input('tunnel', 'none')), 'For origins without a public address.'))),
      group('Caching', h('div', { class: 'fields' },
        field('Kind of site', preset, about),
        field('Cache lifetime', bound(input('default_ttl', 'such as 10m or 1d')), 'Applies if the origin sets none. It replaces the preset’s.')),
      paths, h('div', { class: 'fields' },
        field('Bypass for cookies', cookies('bypass.cookies', 'session, login_*'), 'Requests with one of these cookies always go to the origin.'),
        field('Cache by cookies', cookies('key.cookies', 'language, currency'), 'Keeps one copy for each value. Not for session cookies.'))),
      group('HTTPS', h('div', { class: 'fields' }, field('Certificate', list('tls', HTTPS)), field('Plain HTTP', list('http', PLAIN_HTTP)))),
      group('Protection',
        flag('crawlers', 'Block AI crawlers', 'Refuses known crawlers by user agent. Search engines are not affected.'),
        limit(read('limit'), (value) => set('limit', value)),
        flag('challenge', 'Browser challenge', 'Browsers solve a short proof of work first. Scripts and apps cannot. Search engines are exempt.'),
        firewall(read('firewall'), (value) => set('firewall', value)),
        signOn(read('signOn'), { pages: read('pagesOrigin').path, tunnel: read('tunnel') }, (value, path) => {
          values.pagesExemption = values.pagesOrigin = { path, service: value?.service };
          set('signOn', value);
        }),
        appKey(read('appKey'), (value) => set('appKey', value))),
      group('Headers', rowList(HEADERS, read('headers'), (rows) => set('headers', rows)),
        field('CORS origins', bound(input('cors', 'https://app.example.com')), 'Other sites whose scripts may read responses, or * for all.')),
      group('Redirects', field('Redirect rules', bound(h('textarea', { name: 'redirects', rows: '4', wrap: 'off', spellcheck: 'false', autocapitalize: 'off', placeholder: '/old  /new\n/blog/*  /posts/:splat  308' })),
        coded('One per line: from, to, and a status unless it is 301. You can paste a `_redirects` file or CSV.'))));
    if (focused) element.querySelector(`[name="${focused}"]`)?.focus({ preventScroll: true });
  }

  function mark(error) {
    for (const control of element.querySelectorAll('[name]')) {
      const isWrong = `${error?.field}.`.replace(/\[\d+\]/g, '').startsWith(`${control.name}.`) && !control.closest('.switched[hidden]');
      if (isWrong) control.setAttribute('aria-invalid', 'true'); else control.removeAttribute('aria-invalid');
    }
    return element.querySelector('[aria-invalid]')?.closest('.field').firstChild.textContent;
  }
  return { element, show, mark };
}

/** The rate limit: a switch, and the rate while it is on. */
function limit(value, set) {
  const [amount, unit = 's'] = String(value?.rate ?? RATE).split('/');
  const number = h('input', { type: 'number', name: 'access.rate', min: '1', value: amount });
  const period = select('period', including(UNITS, unit), unit), counted = select('access.count', COUNTS, value?.count);
  const read = () => ({ rate: `${number.value}/${period.value}`, count: counted.value === 'all' ? undefined : counted.value });
  return switched('Rate limit', 'Responds with 429 to an address that sends too many requests to an edge.', value, set, read,
    'rate', [field('Requests', number), field('Per', period), field('Count', counted)]);
}

/** A switch, and `fields` while it is on. `set` receives the result of `read`, or `null` while it is off. */
function switched(label, note, value, set, read, kind, fields) {
  const write = () => set(box.checked ? read() : null);
  const more = h('div', { class: `fields switched ${kind}`, hidden: !value, oninput: write }, fields);
  const { element, box } = toggle(label, note, value !== null, (isOn) => {
    more.hidden = !isOn;
    write();
  });
  return [element, more];
}

/** A `check` rule. Each of the `fields` has its name in `checkKeys`, a label, a control and a note. */
function check(label, note, value, set, fields) {
  const read = () => checkKeys(value, Object.fromEntries(fields.map(([name, , control]) => [name, control.value])));
  return switched(label, note, value, set, read, '', fields.map(([, ...parts]) => field(...parts)));
}

const ruleInput = (key, placeholder, value) => input(`access.${key}`, placeholder, { value: [value ?? []].flat().map(urlOf).join(', ') });

const firewall = (rule, set) => check('Firewall', 'CrowdSec inspects requests, and blocks attacks.', rule, set, [
  ['service', 'CrowdSec’s URL', ruleInput('service', 'http://127.0.0.1:7422/', rule?.service), 'Its AppSec listener, as the edges reach it.'],
  ['key', 'API key', input('access.keys', rule?.keys ? 'unchanged' : '', { type: 'password' }), coded('From `cscli bouncers add`. It is stored encrypted.')],
  ['count', 'Inspect', select('access.count', COUNTS, rule ? rule.count : 'misses'), 'Cache hits never reach the origin.'],
]);

/** Sign-on. `set` also receives the path of the service's own pages. A new service is behind the site's `tunnel`. */
function signOn(rule, { pages, tunnel }, set) {
  const path = input('pages', '/oauth2/', { value: pages });
  const note = 'A service such as oauth2-proxy, Authelia or Authentik decides who gets in.';
  return check('Single sign-on', note, rule, (value) => set(value, value && path.value.trim()), [
    ['service', 'Service URL', ruleInput('service', 'http://10.0.0.9:4180/oauth2/auth', rule?.service), 'Its URL for forward authentication, as the edges or the connector reach it.'],
    ['tunnel', 'Service’s tunnel', ruleInput('service.tunnel', 'none', rule ? rule.service?.tunnel : tunnel), 'If it has no public address.'],
    ['pages', 'Service’s pages', path, 'The path of its pages on this site. They are open to everybody.'],
    ...signOnFields(rule),
  ]);
}

/** A key with which apps skip the sign-on. */
function appKey(rule, set) {
  const random = () => Array.from(crypto.getRandomValues(new Uint8Array(20)), (byte) => byte.toString(16).padStart(2, '0')).join('');
  const key = input('access.headers', '', { value: rule ? Object.values(rule.headers)[0] : random() });
  return switched('Key for apps', 'A phone app that cannot sign in sends this key instead, and skips the rules above.', rule, set,
    () => ({ headers: { [KEY_HEADER]: key.value.trim() || random() } }),
    '', [field('Key', key, coded(`Enter it in the app as the custom header \`${KEY_HEADER}\`. Copy it before you save.`))]);
}

const signOnFields = (rule) => [
  ['paths', 'Protected paths', ruleInput('paths', '/private/', rule?.paths), 'Empty: the whole site.'],
  ['copy', 'Identity headers', ruleInput('copy', 'Remote-User', rule?.copy), 'The origin gets these from the service, and never from a visitor.'],
  ['sign_in', 'Sign-in page', ruleInput('sign_in', '/oauth2/start', rule?.sign_in), 'Needed if the service does not redirect browsers itself.'],
  ['duration', 'Remember for', ruleInput('remember.for', 'such as 30s', rule?.remember?.for), 'A sign-out takes effect within this time. Empty: every request is checked.'],
  ['cookies', 'Session cookies', ruleInput('remember.cookies', '_oauth2_proxy*', rule?.remember?.cookies), 'A permission is remembered for their values.'],
];

/** An editable list of rows, each a name and either a value or `false`. */
function rowList({ legend, more, actions, names, labels, placeholders, note }, first, set) {
  const rows = h('div'), readers = new Map();
  const write = () => set([...readers.values()].map((read) => read()));
  function append([name, value]) {
    const action = select('action', { set: actions[0], remove: actions[1] }, value === false ? 'remove' : 'set');
    const subject = input('', placeholders[0], { value: name, 'aria-label': labels[1] });
    const content = input(names[2], placeholders[1], { value: value || '', 'aria-label': labels[2] });
    const follow = () => {
      content.disabled = action.value === 'remove';
      subject.name = names[Number(content.disabled)];
    };
    action.ariaLabel = labels[0];
    action.addEventListener('input', follow);
    follow();
    const row = h('p', { class: 'list-row', oninput: write }, action, subject, content, press('quiet', '×', () => {
      readers.delete(row);
      row.remove();
      add.focus();
      write();
    }, { 'aria-label': 'Delete this row' }));
    readers.set(row, () => [subject.value.trim(), action.value === 'set' && content.value]);
    rows.append(row);
    return subject;
  }
  first.forEach(append);
  const add = press('quiet', more, () => append(['', '']).focus());
  return h('fieldset', { class: 'field' }, h('legend', legend), rows, h('p', add), note && h('small', note));
}
