// The common settings of a site, as the form shows them. Each reads its value from a site, and writes a new value to one
// key; everything else in the site stays as it is. This module does not use the DOM.

/** Splits `example.com, www.example.com` into a list. */
export const list = (text) => text.split(/[\s,]+/).filter(Boolean);
const unlessEmpty = (value) => (Object.keys(value).length ? value : undefined);

/** The presets, each with a title and a description. */
export const PRESETS = {
  '': ['Something else', 'Caches pages and files as the origin’s headers allow. Personal pages must be marked private.'],
  wordpress: ['WordPress', 'Caches pages for one minute, and purges them when a post is published. Logins and carts bypass the cache.'],
  app: ['Application', 'For applications with a login: Gitea, Nextcloud, Jupyter, MediaWiki. Caches only static assets.'],
  static: ['Static files', 'Serves index files, and ignores tracking parameters.'],
  nextjs: ['Next.js', 'Keeps build assets, and refreshes pages every minute.'],
  apt: ['APT mirror', 'Keeps packages, and revalidates package indexes.'],
};
export const HTTPS = { auto: 'Order a certificate automatically', internal: 'Use the cluster’s own CA', '': 'Do not order a certificate' };

/** Derives a site's name from its first host: `example.com` for `www.example.com`. */
export const nameFor = (hosts) => (list(hosts)[0] ?? '').toLowerCase().replace(/^\w+:\/\//, '').replace(/[:/].*/, '')
  .replace(/^(www|\*)\.(?=.*\.)/, '').replace(/[^a-z0-9._-]+/g, '-').replace(/^[.-]+|[.-]+$/g, '').slice(0, 64);

const text = (key) => ({ key, read: (site) => String(site[key] ?? ''), write: (_, value) => (value.trim() ? value.trim() : undefined) });
const texts = (key) => ({ key, read: (site) => [site[key] ?? []].flat().join(', '), write: (_, value) => unlessEmpty(list(value)) });

/** A list in a table, such as `bypass.cookies`. */
const inner = (key, name) => ({
  key,
  read: (site) => [site[key]?.[name] ?? []].flat(),
  write: (site, values) => unlessEmpty(Object.fromEntries(Object.entries({ ...site[key], [name]: unlessEmpty(values) }).filter(([, value]) => value !== undefined))),
});

const hasLifetime = (one) => one.ttl_override !== undefined && !one.status?.length;
/**
 * Writes rows of path and lifetime as rules. Other keys of a rule stay with its path. A new rule withholds cookies,
 * because `ttl_override` would otherwise store a logged-in visitor's page for everybody.
 */
function lifetimes({ rule: rules = [] }, rows) {
  const left = [...rows];
  const kept = rules.flatMap((one) => {
    if (!hasLifetime(one)) return [one];
    const at = left.findIndex(([path]) => path === (one.path ?? '/'));
    if (at >= 0) return [{ ...one, ttl_override: left.splice(at, 1)[0][1] }];
    const { ttl_override: _, ...rest } = one;
    return Object.keys(rest).every((key) => key === 'path' || (key === 'withhold_cookies' && rest[key])) ? [] : [rest];
  });
  return unlessEmpty([...kept, ...left.map(([path, ttl]) => ({ path, ttl_override: ttl, withhold_cookies: true }))]);
}

export const urlOf = (origin) => origin.url ?? origin;
/** An origin keeps its other keys, such as its weight, if it is moved or its URL is edited in place. */
function origins(site, value) {
  const before = site.origins ?? [], urls = list(value);
  const replaced = (i) => urls.length === before.length && before[i].url !== undefined && !urls.includes(before[i].url);
  return urls.map((url, i) => before.find((one) => urlOf(one) === url) ?? (replaced(i) ? { ...before[i], url } : url));
}

/** Returns an origin or a service with this `tunnel`, or without one. */
function through(server, tunnel) {
  const { tunnel: _, ...table } = server.url === undefined ? { url: server } : server;
  if (tunnel) return { ...table, tunnel };
  return Object.keys(table).length === 1 ? table.url : table;
}

/**
 * Adds an access rule below the leading `allow` rules, which are exemptions. If the site denies everybody else, they are
 * the only way in, and a rule below them would have no effect.
 */
function inserted(access, fresh) {
  const isClosed = access.some((one) => one.action === 'deny' && Object.keys(one).every((key) => ['action', 'status', 'except'].includes(key)));
  const at = isClosed ? 0 : [...access, {}].findIndex((one) => one.action !== 'allow');
  return [...access.slice(0, at), fresh, ...access.slice(at)];
}

/** Returns `site` with the keys of a `fix` from the Explain page in the rule for its path. Anybody can make a link, so other keys are ignored. */
function withFix(site, fix) {
  const { rule: rules = [] } = site;
  const keys = Object.fromEntries(Object.entries(fix).filter(([key]) => ['path', 'strip_cookies', 'ttl_override', 'withhold_cookies'].includes(key)));
  const own = rules.find((one) => (one.path ?? '/') === keys.path && !one.when);
  return { ...site, rule: own ? rules.map((one) => (one === own ? { ...one, ...keys } : one)) : [...rules, keys] };
}

/**
 * Returns the draft that a link's `query` proposes as `site`, with a `note` for the user, or `null` if it proposes nothing.
 * `refusing` is the rule that has refused the request, as it was then. It gets an exception, because an `allow` rule
 * would skip logins too.
 */
export function proposal(site, query, refusing) {
  if (site && fitsForm(site) && query.has('fix')) {
    const fix = JSON.parse(query.get('fix'));
    return { site: withFix(site, fix), note: `The rule for ${fix.path} was added to the draft. Check it, then save.` };
  }
  const key = ['addresses', 'agents', 'countries', 'paths'].find((name) => query.get(name));
  if (!site || !fitsForm(site) || !key) return null;
  const { access = [] } = site, value = query.get(key);
  const text = (one) => JSON.stringify(Object.entries(one).filter(([name]) => name !== 'except').sort());
  const indexOf = (wanted) => access.findIndex((one) => text(one) === text(wanted));
  if (query.get('action') === 'deny') {
    const fresh = { action: 'deny', [key]: [value] };
    return indexOf(fresh) >= 0 ? null : { site: { ...site, access: inserted(access, fresh) }, note: 'An access rule was added to the draft. Check it, then save.' };
  }
  const at = refusing ? indexOf(refusing) : -1;
  if (at < 0) return { site, note: 'The rule that refused this request has changed since, so nothing was added.' };
  if (!['deny', 'limit', 'challenge'].includes(refusing.action)) return { site, note: `Access rule ${at + 1} is a login, a signed link or an external check, which has no exceptions.` };
  const except = { ...access[at].except, [key]: [...new Set([access[at].except?.[key] ?? [], value].flat())] };
  return {
    site: { ...site, access: access.map((one, i) => (i === at ? { ...one, except } : one)) },
    note: `An exception to access rule ${at + 1} was added to the draft. The other rules still apply. Check it, then save.`,
  };
}

/** An access rule for the whole site. Its value is `null` if there is none, and otherwise holds the `shown` keys. */
function rule(fresh, others, shown = [], fits = () => true) {
  const isIt = (one) => Object.entries(fresh).every(([key, value]) => String(one[key]) === String(value))
    && Object.keys(one).every((key) => key in fresh || others.includes(key) || shown.includes(key)) && fits(one);
  return {
    key: 'access',
    read(site) {
      const found = site.access?.find(isIt);
      return found ? Object.fromEntries(shown.map((key) => [key, found[key]])) : null;
    },
    write({ access = [] }, value) {
      if (!value) return unlessEmpty(access.filter((one) => !isIt(one)));
      const found = access.find(isIt);
      return found ? access.map((one) => (one === found ? { ...one, ...value } : one)) : inserted(access, { ...fresh, ...value });
    },
  };
}

/**
 * Returns the keys of a `check` rule from the `texts` of its fields. `before` supplies what the form does not show: the
 * other keys of its tables, and the encrypted API key.
 */
export function checkKeys(before, { service, paths, copy, sign_in: signIn, duration, cookies, tunnel, key, count }) {
  const url = service.trim(), own = { service: before?.service?.url ? { ...before.service, url } : url };
  if (tunnel !== undefined) own.service = through(own.service, tunnel.trim());
  if (key !== undefined) return { ...own, keys: key.trim() ? [key.trim()] : before?.keys, count: count === 'all' ? undefined : count };
  const remember = duration.trim() ? { ...before?.remember, for: duration.trim(), cookies: unlessEmpty(list(cookies)) } : undefined;
  return { ...own, paths: unlessEmpty(list(paths)), copy: unlessEmpty(list(copy)), sign_in: signIn.trim() || undefined, remember };
}

const signOn = rule({ action: 'check' }, ['protocol', 'timeout', 'on_error', 'hosts', 'methods'], ['service', 'paths', 'copy', 'sign_in', 'remember'],
  ({ protocol = 'forward' }) => protocol === 'forward');

/** Returns a service as an origin, whose URL has no path. */
const asOrigin = (service) => (service.url === undefined ? service.split('/', 3).join('/') : { ...service, url: asOrigin(service.url) });
/** Returns the path rule that leads to the pages of the site's sign-on service. */
function pagesRule(site) {
  const service = signOn.read(site)?.service;
  return service && site.rule?.find((one) => one.origins?.length === 1 && urlOf(one.origins[0]) === urlOf(asOrigin(service)));
}
const pagesOf = (site) => ({ path: pagesRule(site)?.path ?? '', service: signOn.read(site)?.service });
/** The pages need that rule, and an access rule that exempts them. The value has their `path` and the `service`. */
const pagesExemption = {
  key: 'access',
  read: pagesOf,
  write(site, { path }) {
    const isOld = (one) => one.action === 'allow' && Object.keys(one).length === 2 && String(one.paths) === pagesRule(site)?.path;
    const access = (site.access ?? []).filter((one) => !isOld(one));
    return unlessEmpty(path ? [{ action: 'allow', paths: [path] }, ...access] : access);
  },
};
const pagesOrigin = {
  key: 'rule',
  read: pagesOf,
  write(site, { path, service }) {
    const before = pagesRule(site);
    const others = (site.rule ?? []).filter((one) => one !== before);
    return unlessEmpty(path ? [{ ...before, path, origins: [asOrigin(service)] }, ...others] : others);
  },
};

/** The header with which an app passes without signing in. */
export const KEY_HEADER = 'X-App-Key';
const hasOnlyKey = ({ headers = {} }) => Object.keys(headers).join().toLowerCase() === KEY_HEADER.toLowerCase();

/** The settings by name. They are written in this order, so new access rules end up as crawlers, limit, challenge, firewall, sign-on. */
export const SETTINGS = {
  hosts: { ...texts('hosts'), write: (_, value) => list(value) },
  origins: { key: 'origins', read: (site) => (site.origins ?? []).map(urlOf).join(', '), write: origins },
  tunnel: {
    key: 'origins',
    read: (site) => site.origins?.[0]?.tunnel ?? '',
    write: (site, name) => site.origins?.map((origin) => through(origin, name.trim())),
  },
  preset: text('preset'),
  tls: text('tls'),
  http: text('http'),
  default_ttl: { ...text('default_ttl'), read: (site) => String(site.default_ttl ?? '').replace(/^0[a-z]+$/, '') },
  'bypass.paths': inner('bypass', 'paths'),
  'bypass.cookies': inner('bypass', 'cookies'),
  'key.cookies': inner('key', 'cookies'),
  lifetimes: { key: 'rule', read: ({ rule: rules = [] }) => rules.filter(hasLifetime).map((one) => [one.path ?? '/', one.ttl_override]), write: lifetimes },
  // Rows of name and value. `false` removes the header.
  headers: { key: 'headers', read: (site) => Object.entries(site.headers ?? {}), write: (_, rows) => unlessEmpty(Object.fromEntries(rows.filter(([name, value]) => name || value))) },
  cors: texts('cors'),
  redirects: { ...text('redirects'), write: (_, value) => (value.trim() ? value : undefined) },
  pagesExemption,
  pagesOrigin,
  appKey: rule({ action: 'allow' }, [], ['headers'], hasOnlyKey),
  signOn,
  firewall: rule({ action: 'check', protocol: 'crowdsec' }, ['timeout', 'on_error', 'body_max'], ['service', 'keys', 'count']),
  challenge: rule({ action: 'challenge' }, ['difficulty', 'except']),
  limit: rule({ action: 'limit' }, ['burst', 'per', 'except'], ['rate', 'count'], ({ per = 'address' }) => per === 'address'),
  crawlers: rule({ action: 'deny', agents: ['@ai'] }, ['status', 'except']),
};

/** Returns the site with the edited values, given by setting name. */
export const edited = (site, values) => Object.entries(SETTINGS).filter(([name]) => name in values)
  .reduce((now, [name, { key, write }]) => ({ ...now, [key]: write(now, values[name]) }), site);

/** Checks whether a draft from the editor has the types that the form expects. */
export const fitsForm = ({ origins: from = [], access = [], rule: rules = [], headers = {}, bypass = {}, key = {}, redirects = '' }) =>
  [from, access, rules].every(Array.isArray) && [headers, bypass, key].every((table) => typeof table === 'object') && typeof redirects === 'string';
