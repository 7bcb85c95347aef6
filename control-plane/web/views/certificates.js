// Certificates: their hosts, expiry dates and issuance problems.

import * as api from '../api-sites.js';
import { attempt, field, form, twice } from '../forms.js';
import { on } from '../live.js';
import { sorted } from '../pem.js';
import { asSentence, band, browse, calmly, choice, clock, coded, day, dayWithYear, h, plural, press, put, redraw, say, sitePage, span, state, table, td, toast } from '../ui.js';

const STATES = {
  valid: ['good', 'valid'], ending: ['warn', 'expires soon'], expired: ['bad', 'expired'], ordering: ['wait', 'being ordered'],
  failed: ['bad', 'order failed'], impossible: ['bad', 'cannot be issued'],
};
/** Certificate states, most urgent first. */
const URGENCY = ['expired', 'impossible', 'failed', 'ending', 'ordering', 'valid'];
export const urgentFirst = (list) => list.toSorted((a, b) => URGENCY.indexOf(a.state) - URGENCY.indexOf(b.state) || (a.not_after ?? 0) - (b.not_after ?? 0));
export const needsCare = (one) => !['valid', 'ordering'].includes(one.state) || Boolean(one.failure);

/** Whether the cluster manages this certificate itself, as with `auto:www.example.com`. */
const isOwn = (one) => /^(auto|internal):/.test(one.id);
export const term = (one) => state(...(one.state === 'valid' && one.failure ? ['warn', 'renewal failing'] : STATES[one.state] ?? ['wait', one.state]));
export const ends = (one) => (one.not_after ? `${one.not_after < Date.now() ? 'expired' : 'until'} ${dayWithYear(one.not_after)}` : '');
/** The organisation in `C=US, O=Let's Encrypt, CN=R11`, or else the name. */
const issuerOf = ({ issuer }) => issuer?.match(/\bO=([^,]+)/)?.[1] ?? issuer?.match(/\bCN=([^,]+)/)?.[1] ?? issuer;
/** Describes whether and when the certificate is renewed automatically. */
export const renews = (one) => (one.renews_at ? one.renews_at > Date.now() ? `${one.failure ? 'retry' : one.version ? 'renews' : 'will be ordered'} in ${span((one.renews_at - Date.now()) / 1000)}` : one.version ? 'being renewed' : '' : isOwn(one) ? '' : 'uploaded: no automatic renewal');
/** Shows the last failure and how to fix it. */
export const trouble = (one) => (one.failure || one.advice) && h('p', { class: 'advice' }, coded([one.failure, one.advice].filter(Boolean).map(asSentence).join(' ')), one.failed_at && h('small', ` Last attempt at ${clock(one.failed_at, false)}, ${day(one.failed_at)}`));

/**
 * Calls `again` when certificates may have changed. Edges fetch a new one a moment later, so it is called a second time after
 * a pause.
 */
export function follow(again, until) {
  const calm = calmly(again, 10_000);
  until(on('change', ({ kind }) => {
    if (kind !== 'certificate' && kind !== 'site') return;
    calm();
    calm();
  }));
  for (const event of ['problems', 'back']) until(on(event, calm));
}

/** A button that orders or renews the certificate now. `done` is called once the request is accepted. */
export const renewal = (one, done) => isOwn(one) && press('quiet', one.version ? 'Renew now' : 'Order now', async ({ currentTarget: button }) => {
  button.disabled = true;
  await attempt('Renewal failed.', async () => {
    await api.renew(one.id);
    toast(h('b', 'Order started. '), 'It takes a few seconds. Any error will be shown here.');
    await done();
  });
  button.disabled = false;
}, { id: `renew-${one.id}` });

/** The upload form. `done` is called with the response. */
export function uploadForm(first, done) {
  const name = h('input', { name: 'name', type: 'text', value: first, maxlength: '64', autocomplete: 'off', spellcheck: 'false', placeholder: 'shop' });
  const pem = (of, begin) => h('textarea', { name: of, rows: '5', spellcheck: 'false', autocomplete: 'off', placeholder: `-----BEGIN ${begin}-----` });
  const certificate = pem('certificate', 'CERTIFICATE'), key = pem('key', 'PRIVATE KEY');
  async function take(files) {
    const found = sorted(await Promise.all([...files].map((file) => file.text())));
    if (found.certificate) certificate.value = found.certificate;
    if (found.key) key.value = found.key;
    say(found.certificate || found.key ? `Loaded ${[found.certificate && 'a certificate', found.key && 'a key'].filter(Boolean).join(' and ')}` : 'These files contain no PEM certificate or key.');
  }
  const files = h('input', { type: 'file', multiple: true, accept: '.pem,.crt,.cer,.key,application/x-pem-file', onchange: async () => {
    await take(files.files);
    files.value = '';
  } });
  const element = form('upload', 'Upload', async () => {
    // Accept the chain and the key in either field, or both in one.
    const both = sorted([certificate.value, key.value]);
    const answer = await api.upload(name.value.trim(), both.certificate || certificate.value, both.key || key.value);
    certificate.value = key.value = '';
    toast(h('b', `${answer.id} is ${answer.changed ? 'uploaded' : 'unchanged'}. `), `For ${answer.names.join(', ')}, ${ends(answer)}.`, (answer.warnings ?? []).map((warning) => h('p', coded(asSentence(warning)))));
    await done(answer);
  },
  h('div', { class: 'fields' }, field('Name', name, 'Sites refer to it by this name: tls = "name"'), field('Files', files, 'PEM: the chain and its key, in one or several files')),
  h('div', { class: 'fields' }, field('Certificate', certificate, 'The server certificate first, then the intermediates'), field('Private key', key, 'Stored encrypted and never shown again')));
  element.addEventListener('dragover', (event) => { if (event.dataTransfer.types.includes('Files')) event.preventDefault(); });
  element.addEventListener('drop', (event) => {
    if (!event.dataTransfer.files.length) return;
    event.preventDefault();
    take(event.dataTransfer.files);
  });
  return element;
}

export default async function certificates({ query, signal, until }) {
  const known = () => api.ifRead(api.certificates(), []);
  let all = await known(), kind = 'all';
  const list = h('div', { class: 'card flush' });
  const again = async () => {
    all = await known();
    show();
  };
  const found = browse({
    label: 'Host, site or name', typed: query.get('find') ?? '',
    text: (one) => [one.id, ...one.names, ...one.sites].join(' '),
    draw(members, typed) {
      put(list, members.length ? table('cards roomy', ['Certificate', 'Sites', 'State', 'Expiry', ['Edges', 'n'], 'Problem', h('span', { class: 'unseen' }, 'Actions')], members.map(row))
        : h('div', { class: 'none' }, h('h2', all.length ? 'No matches' : 'No certificates yet'),
          h('p', all.length ? 'No certificate matches the filter.' : 'A site orders one automatically if its settings say so. You can also upload one.', typed && press('quiet', 'Show all', () => found.clear()))));
    },
  });
  const row = (one) => h('tr',
    h('th', { scope: 'row' }, h('b', one.names.join(', ') || one.id.replace(/^\w+:/, '')), h('small', [one.id, issuerOf(one)].filter(Boolean).join(', '))),
    td('Sites', '', one.sites.map((site, i) => [i > 0 && ', ', h('a', { href: sitePage(site) }, site)])),
    td('State', 'top firm', term(one)),
    td('Expiry', 'firm value', ends(one) || '–', h('small', renews(one))),
    td('Edges', 'n', one.missing_at?.length ? `${one.served_by.length} of ${one.served_by.length + one.missing_at.length}` : String(one.served_by.length)),
    h('td', { class: 'then' }, trouble(one)),
    h('td', { class: 'does' }, api.mayCertify() && h('p', { class: 'row' }, renewal(one, again),
      one.version > 0 && !isOwn(one) && !one.sites.length && twice('Delete', `Delete ${one.id}?`, () => attempt('Delete failed.', async () => {
        await api.removeCertificate(one.id);
        await again();
        found.box.focus();
      })))));
  const kinds = choice('Filter', { all: 'All', care: 'Need attention' }, (key) => {
    kind = key;
    show();
    say(plural(all.filter((one) => kind === 'all' || needsCare(one)).length, 'certificate'));
  });
  const filters = h('div', { class: 'wrap lifted' }, h('div', { class: 'card filters' }, kinds, found.box));
  const held = h('section', { class: 'wrap' }, list, found.pages);
  const lead = h('span');
  const show = () => {
    const care = all.filter(needsCare).length;
    lead.textContent = care ? `${plural(care, 'certificate needs', 'certificates need')} attention.` : all.length ? `${plural(all.length, 'certificate')}. None needs attention.` : 'TLS certificates and their expiry dates.';
    // Without certificates, hide the filters and move the list up.
    filters.hidden = !all.length;
    held.classList.toggle('lifted', !all.length);
    found.set(urgentFirst(all.filter((one) => kind === 'all' || needsCare(one))));
  };
  show();
  follow(async () => {
    const fresh = await api.perhaps(api.certificates(), null);
    if (!fresh || signal.aborted) return;
    all = fresh;
    redraw(list, show);
  }, until);

  return [
    band('Certificates', lead),
    filters,
    held,
    api.mayCertify() && h('section', { class: 'wrap', id: 'upload' }, h('div', { class: 'card' }, h('h2', 'Upload a certificate'), uploadForm(query.get('name') ?? '', again))),
  ];
}
