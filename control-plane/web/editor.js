// The site config editor, with the control plane's validation result beside it: a summary, the diff, or the error and
// its line.

import { perhaps, schemas } from './api-sites.js';
import { lines } from './differences.js';
import { completions, highlighted } from './toml.js';
import { asSentence, coded, h, press, put, say, state, vars } from './ui.js';

/** Debounce delay between the last keystroke and validation. */
const PAUSE_MS = 250;
/** Retry delay if the control plane does not respond. */
const AGAIN_MS = 5000;
/** Longer configs are not highlighted: a site may have 5,000 takedowns. */
const COLOURED_LINES_MAX = 1500;
/** Maximum number of completions shown. */
const COMPLETIONS_MAX = 6;

/** Renders a diff as items for a list with the class `differs`. */
export const differences = (diff) => lines(diff).map(({ field, removed, added }) => h('li', h('b', field),
  removed !== undefined && h('del', h('span', { class: 'unseen' }, 'removed '), removed),
  added !== undefined && h('ins', h('span', { class: 'unseen' }, 'added '), added)));

/**
 * `check(text, signal)` validates the text. `heard(answer, error)` receives the result, or `null` while the text is
 * invalid or not yet validated. `fixed` is the reason why the editor is read-only. `write(text)` replaces the text, and
 * `look()` validates it again.
 */
export function ruleEditor({ check, heard, until, fixed = null }) {
  const field = h('textarea', { id: 'rules', spellcheck: 'false', autocapitalize: 'off', autocomplete: 'off', wrap: 'off', 'aria-describedby': 'judged', readonly: fixed !== null });
  const mirror = h('pre', { 'aria-hidden': 'true' });
  const element = h('div', { class: 'editor' }, mirror, field, completer(field));
  const judged = h('div', { id: 'judged', role: 'status' }), meaning = h('div');
  const verdict = h('div', { class: 'verdict' }, judged, meaning);
  let drawn = [], wrong = null, timer = 0, asked = new AbortController();

  /** Draws only the lines that have changed. */
  function draw() {
    const rows = field.value.split('\n');
    const isPlain = rows.length > COLOURED_LINES_MAX;
    element.classList.toggle('is-plain', isPlain);
    vars(element, { '--rows': String(rows.length + 1) });
    if (isPlain) {
      drawn = [];
      put(mirror);
      return;
    }
    while (mirror.children.length > rows.length) mirror.lastChild.remove();
    const next = highlighted(field.value);
    next.forEach((pieces, i) => {
      const line = mirror.children[i] ?? mirror.appendChild(h('span', { class: 'line' }));
      if (String(drawn[i]) !== String(pieces)) put(line, pieces.map(([kind, text]) => (kind ? h('span', { class: `t-${kind}` }, text) : text)), '\n');
      line.classList.toggle('is-wrong', wrong === i + 1);
    });
    drawn = next;
  }
  /** Selects the line that an error refers to. */
  function select(line) {
    const rows = field.value.split('\n');
    const from = rows.slice(0, line - 1).reduce((sum, row) => sum + row.length + 1, 0);
    field.focus();
    field.setSelectionRange(from, from + (rows[line - 1]?.length ?? 0));
  }
  /** Updates the status only if it changed, so that screen readers do not repeat it. */
  function tell(...content) {
    const next = h('div', content);
    if (next.textContent !== judged.textContent) put(judged, ...next.childNodes);
  }

  async function look() {
    clearTimeout(timer);
    asked.abort();
    const { signal } = asked = new AbortController();
    try {
      const { means = [], warnings = [], ...more } = await check(field.value, signal);
      if (signal.aborted) return;
      wrong = null;
      tell(fixed ? h('p', fixed) : h('h3', state(warnings.length ? 'warn' : 'good', warnings.length ? 'Valid, with warnings:' : 'Valid')), warnings.map((warning) => h('p', coded(asSentence(warning)))));
      put(meaning, means.length > 0 && [h('h3', 'Summary'), h('ul', means.map((words) => h('li', coded(asSentence(words)))))]);
      heard({ means, warnings, ...more });
    } catch (error) {
      if (signal.aborted) return;
      if (error.status === undefined) throw error;
      wrong = error.line ?? null;
      const isAway = error.status === 0 || error.status >= 500;
      const place = wrong ? press('link', `Line ${wrong}${error.field ? `, ${error.field}` : ''}`, () => select(wrong)) : ['Invalid', error.field].filter(Boolean).join(': ');
      tell(fixed ? h('p', fixed) : [h('h3', isAway ? state('wait', 'Not checked') : state('bad', place)), h('p', coded(error.message))]);
      put(meaning);
      heard(null, error);
      if (isAway) timer = setTimeout(look, AGAIN_MS);
    }
    draw();
  }

  function typed() {
    asked.abort();
    wrong = null;
    draw();
    heard(null);
    clearTimeout(timer);
    timer = setTimeout(look, PAUSE_MS);
  }
  field.addEventListener('input', typed);
  field.addEventListener('scroll', () => { mirror.scrollLeft = field.scrollLeft; });
  until(() => {
    clearTimeout(timer);
    asked.abort();
  });
  return {
    element, field, verdict, look,
    write(text, isTyped = false) {
      field.value = text;
      typed();
      if (!isTyped) look();
    },
  };
}

/** Returns a list of completions that opens below the cursor. Tab accepts one, and Escape closes the list. */
function completer(field) {
  const list = h('div', { id: 'completions', class: 'completions', role: 'listbox', 'aria-label': 'Completions', hidden: true });
  let known = null, found = { word: '', items: [] }, chosen = 0;
  const close = () => {
    list.hidden = true;
    field.removeAttribute('aria-activedescendant');
  };
  function choose(next) {
    chosen = (next + list.children.length) % list.children.length;
    [...list.children].forEach((option, i) => option.setAttribute('aria-selected', String(i === chosen)));
    field.setAttribute('aria-activedescendant', list.children[chosen].id);
  }
  function accept({ text }) {
    // Unlike `setRangeText`, this keeps the browser's undo history.
    field.setSelectionRange(field.selectionStart - found.word.length, field.selectionEnd);
    document.execCommand('insertText', false, text);
    close();
  }
  function suggest() {
    const before = field.value.slice(0, field.selectionStart), rows = before.split('\n');
    const isInsideWord = /[\w"-]/.test(field.value[field.selectionEnd] ?? '');
    found = known && !isInsideWord && rows.length <= COLOURED_LINES_MAX ? completions(before, known) : { items: [] };
    if (!found.items.length) return close();
    put(list, found.items.slice(0, COMPLETIONS_MAX).map((item, i) => h('div', { role: 'option', id: `completion-${i}`, onpointerdown: (event) => event.preventDefault(), onclick: () => accept(item) },
      h('code', item.name), h('small', item.note.replaceAll('`', '')))));
    vars(list, { '--row': String(rows.length), '--column': String(rows.at(-1).length - found.word.length) });
    if (list.hidden) say('Press Tab to complete.');
    list.hidden = false;
    return choose(0);
  }
  field.setAttribute('aria-autocomplete', 'list');
  field.setAttribute('aria-controls', list.id);
  field.addEventListener('focus', async () => {
    if (known || field.readOnly) return;
    const before = field.value;
    known = await perhaps(schemas(), null);
    if (field.value !== before && document.activeElement === field) suggest();
  });
  field.addEventListener('input', suggest);
  for (const event of ['blur', 'click']) field.addEventListener(event, close);
  field.addEventListener('keydown', (event) => {
    if (list.hidden) return;
    const by = { ArrowDown: 1, ArrowUp: -1 }[event.key], accepts = event.key === 'Tab' && !event.shiftKey;
    if (by || accepts) event.preventDefault();
    if (by) choose(chosen + by); else if (accepts) accept(found.items[chosen]); else close();
  });
  return list;
}
