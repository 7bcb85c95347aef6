// The card that invites an edge: it creates an invitation, shows the command to run, and reports who has joined.

import { ask } from './api.js';
import { perhaps } from './api-sites.js';
import { attempt, copy, field, form, input, select } from './forms.js';
import { list } from './settings.js';
import { asSentence, clock, coded, day, h, plural, press, put, state } from './ui.js';

const PATH = '/v1/invitations';
const LIVES = { '1h': 'An hour', '1d': 'A day', '7d': 'A week' };
const POLL_MS = 2000;

/** The invitation for several machines that is on show. It outlasts the page, which changes when the first edge joins. */
let kept = null;
export const isInviting = () => kept !== null;

export function invitationCard(until) {
  const title = h('h2', { tabindex: '-1' }, 'Invite an edge'), body = h('div');
  let timer = 0;
  until(() => clearInterval(timer));

  const uses = h('input', { type: 'number', name: 'uses', min: '1', value: '1' }), ttl = select('ttl', LIVES), urls = input('urls', 'its advertised address');
  const create = form(null, 'Create the invitation', async () => show(await ask('POST', PATH, { body: { uses: Number(uses.value), ttl: ttl.value, urls: list(urls.value) } })),
    h('p', { class: 'soft' }, 'An invitation lets a machine join this cluster with one command. The machine receives the cluster secret.'),
    h('div', { class: 'fields' }, field('Machines', uses), field('Valid for', ttl), field('Control plane address', urls, 'Only if the machine reaches it under another address.')));
  function reset() {
    clearInterval(timer);
    kept = null;
    put(body, create);
    title.focus();
  }

  function show(invitation) {
    const { token, warnings = [], ...first } = invitation;
    kept = first.uses > 1 ? invitation : null;
    const command = h('code', { class: 'secret', tabindex: '0' }, `edge-node join ${token} --no-start && systemctl enable --now edge-node`), progress = h('div', { role: 'status' });
    const withdraw = press('quiet', 'Withdraw', () => attempt('Could not withdraw the invitation.', async () => {
      await ask('DELETE', `${PATH}/${first.id}`);
      reset();
    }));
    function draw({ state: now, admitted, uses: all, expires_at: end }) {
      const next = h('div', admitted.map(({ node, from }) => h('p', state('good', `${node} has joined from ${from}.`))),
        now !== 'used' && h('p', now === 'open' ? state('wait', `Waiting for ${plural(all - admitted.length, 'machine')} until ${day(end)}, ${clock(end, false)} UTC.`) : state('off', `This invitation is ${now}.`)));
      if (next.textContent !== progress.textContent) put(progress, next);
      withdraw.hidden = now !== 'open';
      if (now === 'open') return;
      clearInterval(timer);
      kept = null;
    }
    timer = setInterval(async () => {
      const now = (await perhaps(ask('GET', PATH), null))?.invitations.find((one) => one.id === first.id);
      if (now && progress.isConnected) draw(now);
    }, POLL_MS);
    draw(first);
    put(body, h('p', 'Run this command as root on the new machine, after you have installed the edge’s package. It is shown only once.'), command,
      warnings.map((warning) => h('p', state('warn', h('span', coded(asSentence(warning.replace('--url', '“Control plane address”'))))))), progress,
      h('p', { class: 'row' }, copy('button', 'Copy', command.textContent, command), withdraw, press('quiet', 'Invite another', reset)));
    title.focus();
  }

  if (kept) show(kept); else put(body, create);
  return h('section', { class: 'card invitation' }, title, body);
}
