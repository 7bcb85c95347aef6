// Forms: labelled fields, validation errors, and buttons that ask for confirmation before a destructive action.

import { coded, h, press, put, say, toast } from './ui.js';

let fields = 0;
/** A labelled control. `note` is its help text. */
export function field(name, control, note) {
  control.id ||= `field-${(fields += 1)}`;
  const hint = note && h('small', { id: `${control.id}-note` }, note);
  if (hint) control.setAttribute('aria-describedby', hint.id);
  return h('div', { class: 'field' }, h('label', { for: control.id }, name), control, hint);
}

/** A text input for names and addresses. */
export const input = (name, placeholder, more) => h('input', { type: 'text', name, placeholder, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false', ...more });

/** A labelled switch. `flipped` is called with its new state. */
export function toggle(name, note, checked, flipped) {
  const box = h('input', { type: 'checkbox', role: 'switch', checked, onchange: () => flipped(box.checked) });
  const element = field(name, box, note);
  element.className = 'toggle';
  return { element, box };
}

/** A button that copies `text`. The clipboard API needs HTTPS or localhost; without it, the button selects `shown`. */
export const copy = (kind, label, text, shown, more) => press(kind, label, async ({ currentTarget: button }) => {
  try {
    await navigator.clipboard.writeText(text);
    button.textContent = 'Copied';
  } catch {
    getSelection().selectAllChildren(shown);
    button.textContent = 'Selected: press Ctrl-C';
  }
  say(button.textContent);
}, more);

export const select = (name, options, chosen) => h('select', { name }, Object.entries(options).map(([value, text]) => h('option', { value, selected: value === chosen }, text)));

/**
 * A form with a submit button that runs `act`. An API error from `act` is shown below the control whose `name` matches
 * the error's field, which gets the focus, or else above the button.
 */
export function form(kind, label, act, ...content) {
  const trouble = h('p', { class: 'trouble', role: 'alert', hidden: true });
  const button = h('button', { class: 'button', type: 'submit' }, label);
  const element = h('form', { class: kind, novalidate: true }, content, trouble, h('p', { class: 'row' }, button));
  element.addEventListener('submit', async (event) => {
    event.preventDefault();
    if (button.disabled) return;
    const held = document.activeElement;
    button.disabled = true;
    trouble.hidden = true;
    for (const control of element.elements) control.removeAttribute('aria-invalid');
    let wrong = null;
    try {
      await act();
    } catch (error) {
      if (error.status === undefined) throw error;
      put(trouble, coded(error.message));
      wrong = element.elements.namedItem(String(error.field ?? '').split(/[.[]/)[0]);
      wrong?.setAttribute?.('aria-invalid', 'true');
      wrong?.closest?.('form details')?.setAttribute('open', '');
      const place = wrong?.closest?.('.field:not([hidden])');
      if (place) place.append(trouble); else button.parentElement.before(trouble);
      trouble.hidden = false;
    } finally {
      button.disabled = false;
    }
    // A button that is disabled loses the focus.
    if (wrong) wrong.focus?.(); else if (element.isConnected && document.activeElement === document.body) held?.focus();
  });
  return element;
}

/** Shown instead of a form that needs a site, while no site exists. */
export const noSite = (what) => h('div', { class: 'card' }, h('p', `There is no site to ${what} yet. `, h('a', { href: '#/sites/new' }, 'Create one')));

/** Runs an action outside a form. An API error is shown in a toast that starts with `failed`. */
export async function attempt(failed, act) {
  try {
    return await act();
  } catch (error) {
    if (error.status === undefined) throw error;
    toast(h('b', `${failed} `), error.message);
    return null;
  }
}

/** How long a button waits for the confirming press. */
const SURE_MS = 6000;

/** A button that must be pressed twice. After the first press it shows `question`. */
export function twice(text, question, act, kind = 'quiet') {
  let timer = 0;
  const rest = () => {
    clearTimeout(timer);
    timer = 0;
    button.classList.remove('is-sure');
    button.textContent = text;
  };
  const button = press(kind, text, async () => {
    if (!timer) {
      button.classList.add('is-sure');
      button.textContent = question;
      say(`${question} Press again to confirm.`);
      timer = setTimeout(rest, SURE_MS);
      return;
    }
    rest();
    button.disabled = true;
    try {
      await act();
    } finally {
      button.disabled = false;
    }
  }, { onblur: rest });
  return button;
}
