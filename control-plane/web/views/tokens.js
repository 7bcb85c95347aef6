// Access tokens for the UI and the API. A secret is shown only once, because only its hash is stored.

import { ask, me, session } from '../api.js';
import * as api from '../api-sites.js';
import { attempt, copy, field, form, select, twice } from '../forms.js';
import { start, stop } from '../live.js';
import { ago, band, day, h, plural, press, put, say, span, state, table, td } from '../ui.js';

const ROLES = { purge: 'Purge sites', certificates: 'Upload certificates', read: 'Read only', admin: 'Full access' };
const LIVES = { '30d': '30 days', '90d': '90 days', '365d': 'A year', '': 'Never' };
const GRACES = { '0s': 'immediately', '1h': 'after an hour', '1d': 'after a day', '7d': 'after a week' };
const PUBLIC = 'Anyone who can reach this port can read the sites, their origins, the nodes and the purges without a token. To prevent that, set api.public_read = false.';

/** Splits the input at whitespace and commas. */
const names = (control) => control.value.split(/[\s,]+/).filter(Boolean);

export default async function tokens() {
  let list = await api.tokens();
  const shown = h('section', { class: 'wrap', hidden: true });
  const rows = h('div'), lead = h('span');
  const all = h('section', { class: 'wrap' }, h('div', { class: 'card flush' }, rows));

  /** Shows a new secret until the user dismisses it. */
  function reveal({ token, name }, text) {
    const secret = h('code', { class: 'secret', tabindex: '0' }, token);
    const title = h('h2', { tabindex: '-1' }, `Secret for ${name}`);
    put(shown, h('div', { class: 'card advice-card' }, title, h('p', text), secret,
      h('p', { class: 'row' }, copy('button', 'Copy', token, secret), press('quiet', 'Done', () => { put(shown); shown.hidden = true; }))));
    shown.hidden = false;
    title.focus();
    shown.scrollIntoView({ block: 'nearest' });
  }

  /** Signs in with a new secret. Otherwise the session would end with the old one, and the new one would be lost. */
  async function enter({ token }) {
    await ask('POST', '/v1/session', { body: { token } });
    await session();
    stop();
    start();
  }

  const name = h('input', { name: 'name', type: 'text', maxlength: '64', autocomplete: 'off', spellcheck: 'false', placeholder: 'shop-cms' });
  const role = select('role', ROLES, list.length ? 'purge' : 'admin');
  const sites = h('input', { name: 'sites', type: 'text', autocomplete: 'off', spellcheck: 'false', placeholder: 'shop, media' });
  const certificates = h('input', { name: 'certificates', type: 'text', autocomplete: 'off', spellcheck: 'false', placeholder: 'wildcard' });
  const expires = select('expires', LIVES, list.length ? '90d' : '');
  const ofSites = field('Sites', sites, 'Up to 20 site names');
  const ofCertificates = field('Certificates', certificates, 'Names of uploaded certificates; or list the sites that use them');
  const ends = field('Expires after', expires);
  const isFirst = h('p', { class: 'soft' }, 'The first token has full access and does not expire. Once it exists, all changes require a token, even on the control plane’s own machine.');
  function fit() {
    if (!list.length) [role.value, expires.value] = ['admin', ''];
    ofSites.hidden = !['purge', 'certificates'].includes(role.value);
    ofCertificates.hidden = role.value !== 'certificates';
    isFirst.hidden = list.length > 0;
    role.disabled = expires.disabled = !list.length;
  }
  role.addEventListener('input', fit);

  const create = form('card token-form', 'Create the token', async () => {
    const body = { name: name.value.trim(), role: role.value };
    if (!ofSites.hidden) body.sites = names(sites);
    if (!ofCertificates.hidden) body.certificates = names(certificates);
    if (expires.value) body.expires = expires.value;
    const made = await api.createToken(body);
    const wasFirst = !list.length;
    reveal(made, wasFirst ? 'It is shown only once. You are now signed in with it.' : 'It is shown only once. Programs send it as “Authorization: Bearer …”; people sign in here with it.');
    name.value = sites.value = certificates.value = '';
    // Until now this machine was trusted without a token.
    if (wasFirst) await enter(made);
    await draw();
  }, h('h2', 'New token'), isFirst, h('div', { class: 'fields' }, field('Name', name, 'Shown in the change log'), field('Role', role), ofSites, ofCertificates, ends));

  async function draw(isKnown = false) {
    if (!isKnown) list = await api.tokens();
    fit();
    const changes = list.length ? `${plural(list.length, 'token')}. Every change is logged with the token that made it.` : 'None yet. Until one exists, anyone on the control plane’s own machine can change everything.';
    lead.textContent = `${changes} ${me.public_read ? PUBLIC : 'Other machines need a token to read.'}`;
    all.hidden = !list.length;
    put(rows, list.length > 0 && table('cards roomy', ['Token', 'Role', 'Created', 'State', h('span', { class: 'unseen' }, 'Actions')], list.map((one) => {
      const grace = select('grace', GRACES, '1h');
      return h('tr',
        h('th', { scope: 'row' }, h('b', one.name), h('small', one.name === me.name ? `${one.id}, yours` : one.id)),
        td('Role', 'then', ROLES[one.role] ?? one.role, h('small', [...one.sites, ...(one.certificates ?? []).map((id) => `certificate ${id}`)].join(', '))),
        td('Created', 'less', day(one.created_at), h('small', `by ${one.created_by}`)),
        td('State', 'top', one.expired ? state('off', 'expired') : [state('good', 'valid'), h('small', one.expires_at ? `expires in ${span((one.expires_at - Date.now()) / 1000)}` : 'never expires')],
          one.rotated_at && h('small', `rotated ${ago(one.rotated_at)}`),
          one.former_until > Date.now() && h('small', `old secret expires in ${span((one.former_until - Date.now()) / 1000)}`)),
        h('td', { class: 'does' }, h('details', h('summary', 'Change'),
          h('p', { class: 'row' }, h('label', 'The current secret expires ', grace), press('quiet', 'Rotate secret', async () => {
            const made = await attempt('Rotation failed.', () => api.rotateToken(one.id, grace.value));
            if (!made) return;
            reveal(made, `It is shown only once. The old secret expires ${GRACES[grace.value]}.`);
            await attempt('Could not refresh this page.', async () => {
              if (one.name === me.name) await enter(made);
              await draw();
            });
          })),
          h('p', { class: 'row' }, twice('Revoke', `Revoke ${one.name} permanently?`, () => attempt('Could not revoke the token.', async () => {
            await api.revokeToken(one.id);
            await draw();
            rows.querySelector('summary')?.focus();
            say(`${one.name} is revoked.`);
          }))))));
    })));
  }
  await draw(true);

  return [
    band('Tokens', lead),
    h('div', { class: 'wrap lifted' }, create),
    shown,
    all,
  ];
}
