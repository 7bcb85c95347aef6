// A site's tunnel: it creates the token, shows the command to run beside the origin, and reports when that has connected.

import { ask } from './api.js';
import { isAdmin, perhaps } from './api-sites.js';
import { attempt, copy } from './forms.js';
import { h, plural, press, put, state } from './ui.js';

const PATH = '/v1/tunnels';
const POLL_MS = 1000;

/** The tunnels of sites that were just created. Their tokens are created without another click. */
export const wanted = new Set();

/** Quotes a URL for a shell, if it needs that. */
const quoted = (url) => (/^[\w.:/-]+$/.test(url) ? url : `'${url.replaceAll("'", '')}'`);

/** Returns the section for the tunnel `name`, which leads to `urls`. */
export function tunnelSection(name, urls, until) {
  const command = h('div'), progress = h('p', { role: 'status' });
  const create = press('button', 'Create the token', () => attempt('Could not create the tunnel.', async () => {
    const { token } = await ask('POST', PATH, { body: { name } });
    const line = h('code', { class: 'secret', tabindex: '0' }, `edge-node connect ${token} ${urls.map((url) => `--to ${quoted(url)}`).join(' ')}`);
    put(command, h('p', 'Run this command beside the origin. It is shown only once.'), line, h('p', { class: 'row' }, copy('button', 'Copy', line.textContent, line)));
    await check();
  }));
  create.hidden = true;

  async function check() {
    const all = await perhaps(ask('GET', PATH), null);
    if (!all) return;
    const edges = all.tunnels.find((one) => one.name === name)?.edges;
    const next = !edges ? state('bad', 'This tunnel does not exist.')
      : edges.length ? state('good', `Connected to ${plural(edges.length, 'edge')}.`) : state('wait', 'Waiting for the connector.');
    if (next.textContent !== progress.textContent) put(progress, next);
    create.hidden = Boolean(edges) || !isAdmin();
    if (wanted.delete(name) && !create.hidden) create.click();
  }
  const timer = setInterval(() => { if (!document.hidden && progress.checkVisibility()) check(); }, POLL_MS);
  until(() => clearInterval(timer));
  check();
  return h('section', h('h3', `Tunnel ${name}`), h('div', command, progress, create));
}
