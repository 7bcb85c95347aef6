// Converts sites between JSON and TOML, highlights the syntax and completes keys. Validation is left to the control
// plane. This module does not use the DOM, so it can be tested without a browser.

const text = (value) => JSON.stringify(value).replaceAll('\u007f', '\\u007f');
const isTable = (value) => value !== null && typeof value === 'object' && !Array.isArray(value);
const key = (name) => (/^[\w-]+$/.test(name) ? name : text(name));
const entries = (table) => Object.entries(table).filter(([, value]) => value !== null && value !== undefined);

/** Lists longer than this are written with one item per line. */
const COLUMNS = 96;

function inline(value) {
  if (Array.isArray(value)) return `[${value.map(inline).join(', ')}]`;
  if (isTable(value)) return `{ ${entries(value).map(([name, inner]) => `${key(name)} = ${inline(inner)}`).join(', ')} }`.replace(/^{ +}$/, '{}');
  return typeof value === 'string' ? text(value) : String(value);
}

/** Writes a multi-line string, as for redirects and error pages. Quotes are escaped only where they could end it. */
const block = (value) => `"""\n${value.split('\n').map((line) => line.split('"').map((part) => text(part).slice(1, -1)).join('"')).join('\n').replace(/"(?="|$)/g, '\\"')}"""`;

function row([name, value]) {
  if (typeof value === 'string' && value.includes('\n')) return `${key(name)} = ${block(value)}\n`;
  const line = `${key(name)} = ${inline(value)}\n`;
  if (!Array.isArray(value) || line.length <= COLUMNS) return line;
  return `${key(name)} = [\n${value.map((member) => `  ${inline(member)},\n`).join('')}]\n`;
}

/** Origins are short tables: they read better in one list. */
const isListOfTables = ([name, value]) => Array.isArray(value) && name !== 'origins' && value.length > 0 && value.every(isTable);

/** Serializes a site from the API as TOML. Tables below the top level are written inline. */
export function written(site) {
  const all = entries(site), rows = (table) => entries(table).map(row).join('');
  return [
    all.filter((one) => !isTable(one[1]) && !isListOfTables(one)).map(row).join(''),
    ...all.filter(([, value]) => isTable(value)).map(([name, value]) => `[${key(name)}]\n${rows(value)}`),
    ...all.filter(isListOfTables).flatMap(([name, value]) => value.map((one) => `[[${key(name)}]]\n${rows(one)}`)),
  ].join('\n');
}

/** Matches a comment, a string (which may be unterminated), a bare word, blanks, or any other character. */
const TOKEN = /#.*|"""(?:\\[^]|[^\\])*?(?:"{3,5}|\\?$)|'''[^]*?(?:'{3,5}|$)|"(?:\\.|[^"\\\n])*"?|'[^'\n]*'?|[\w+-]+|[ \t\r]+|[^]/g;
const isBlank = (token) => /^[ \t\r#]/.test(token);
const isString = (token) => /^["']/.test(token);
const isWord = (token) => /^[\w+-]/.test(token);

const ESCAPES = { b: '\b', t: '\t', n: '\n', f: '\f', r: '\r', e: '\x1b', '"': '"', '\\': '\\' };
/** Returns the value of a string token. Throws if it is unterminated or has an unknown escape. */
function unquoted(token) {
  const [, quote, inner] = token.match(/^("""|''')\n?([^]*)\1$/) ?? token.match(/^(")((?:\\.|[^"\\])*)"$/) ?? token.match(/^(')([^']*)'$/) ?? fail();
  if (quote[0] === "'") return inner;
  return inner.replace(/\\(?:[ \t]*\n\s*|(x[\da-fA-F]{2}|u[\da-fA-F]{4}|U000[\da-fA-F]{5}|U0010[\da-fA-F]{4})|(.?))/g,
    (_, code, letter) => (code ? String.fromCodePoint(parseInt(code.slice(1), 16)) : letter === undefined ? '' : ESCAPES[letter] ?? fail()));
}
function fail() {
  throw new SyntaxError('not TOML');
}

/** Parses a site, which may be wrapped in `[[site]]` as in a config file. Returns `null` on a syntax error. */
export function parsed(toml) {
  const tokens = (toml.match(TOKEN) ?? []).filter((token) => !isBlank(token));
  let at = 0;
  const takes = (token) => tokens[at] === token && Boolean(at += 1);
  const expect = (token) => takes(token) || fail();
  const next = () => tokens[at++] ?? fail();
  const skipLines = () => { while (takes('\n')); };
  // Tables have no prototype, because any text can be a key.
  const newTable = () => Object.create(null);
  const descend = (table, path) => path.reduce((outer, name) => {
    const inner = [outer[name] ??= newTable()].flat().at(-1);
    return isTable(inner) ? inner : fail();
  }, table);

  function path() {
    const token = next(), name = isString(token) ? unquoted(token) : isWord(token) ? token : fail();
    return takes('.') ? [name, ...path()] : [name];
  }
  function pair(table) {
    const names = path(), name = names.pop(), target = descend(table, names);
    expect('=');
    if (name in target) fail();
    target[name] = value();
  }
  function members(end, read) {
    for (skipLines(); !takes(end); skipLines()) {
      read();
      skipLines();
      if (tokens[at] !== end) expect(',');
    }
  }
  function value() {
    const token = next();
    if (isString(token)) return unquoted(token);
    if (token === 'true' || token === 'false') return token === 'true';
    if (token === '[' || token === '{') {
      const list = [], table = newTable();
      if (token === '[') members(']', () => list.push(value())); else members('}', () => pair(table));
      return token === '[' ? list : table;
    }
    const number = isWord(token) ? Number(`${token}${takes('.') ? `.${next()}` : ''}`.replaceAll('_', '')) : NaN;
    return Number.isFinite(number) ? number : fail();
  }
  function header(root) {
    const isList = takes('['), names = path();
    expect(']');
    if (isList) {
      expect(']');
      const list = descend(root, names.slice(0, -1))[names.at(-1)] ??= [];
      if (!Array.isArray(list)) fail();
      list.push(newTable());
    }
    return descend(root, names);
  }

  const root = newTable();
  try {
    let table = root;
    for (skipLines(); at < tokens.length; skipLines()) {
      if (takes('[')) table = header(root); else pair(table);
      if (at < tokens.length) expect('\n');
    }
  } catch (error) {
    if (error instanceof SyntaxError) return null;
    throw error;
  }
  const { site, ...rest } = root, [only, ...others] = [site].flat();
  return isTable(only) && !others.length && !Object.keys(only).some((name) => name in rest) ? { ...rest, ...only } : { ...root };
}

/** Splits a config into lines of `[kind, text]` pieces, which concatenate to the original lines. */
export function highlighted(toml) {
  const tokens = toml.match(TOKEN) ?? [], lines = [[]];
  let depth = 0, isLineStart = true, isHeader = false;
  tokens.forEach((token, i) => {
    if (token === '\n') isHeader = false;
    else if (token === '[' && isLineStart && !depth) isHeader = true;
    else if (!isHeader) depth = Math.max(0, depth + ({ '[': 1, '{': 1, ']': -1, '}': -1 }[token[0]] ?? 0));
    isLineStart = token === '\n' || (isLineStart && isBlank(token));
    const isKey = (isString(token) || isWord(token)) && tokens.slice(i + 1, i + 3).find((one) => !isBlank(one)) === '=';
    const kind = token[0] === '#' ? 'note' : isHeader ? 'table' : isKey ? 'name' : isString(token) ? 'text' : null;
    token.split('\n').forEach((part, n) => {
      if (n) lines.push([]);
      const last = lines.at(-1).at(-1);
      if (last?.[0] === kind) last[1] += part; else if (part) lines.at(-1).push([kind, part]);
    });
  });
  return lines;
}

/** Returns the path of the table that is open after `tokens`, the key whose value is expected, and whether in a header. */
function context(tokens) {
  const open = [];
  let table = [], names = [], isValue = false, isHeader = false;
  for (const token of tokens.filter((one) => !isBlank(one))) {
    if (token === '\n' && !open.length) {
      if (isHeader) table = names;
      [names, isValue, isHeader] = [[], false, false];
    } else if (token === '[' && !isValue) isHeader = true;
    else if (token === '[' || token === '{') {
      open.push({ table, names, isInline: token === '{' });
      if (token === '{') [table, names, isValue] = [[...table, ...names], [], false];
    } else if ((token === ']' || token === '}') && open.length) {
      ({ table, names } = open.pop());
      isValue = true;
    } else if (token === ',' && open.at(-1)?.isInline) [names, isValue] = [[], false];
    else if (token === '=') isValue = true;
    else if (!isValue && (isWord(token) || isString(token))) names = [...names, token.replace(/["']/g, '')];
  }
  const path = isHeader ? names : [...table, ...names];
  return { path: path[0] === 'site' ? path.slice(1) : path, isValue, isHeader };
}

/** Keys that only the control plane writes. */
const MANAGED = ['maintenance', 'develop_until_ms', 'private_origins', 'sealed', 'sealed_value'];

/**
 * Suggests keys and values for the word that ends `before`, the text up to the cursor. `schemas` are those of the OpenAPI
 * document. Returns the word and `{ name, text, note }` items, where `text` replaces the word.
 */
export function completions(before, schemas) {
  const tokens = before.match(TOKEN) ?? [], word = tokens.pop() ?? '';
  if (!/^("\w*|[\w-]+)$/.test(word)) return { word, items: [] };
  const { path, isValue, isHeader } = context(tokens);
  /** Lists a schema with its alternatives and its list items. */
  const forms = (schema) => (isTable(schema) ? [schema, ...[schemas[schema.$ref?.split('/').at(-1)], schema.items, ...schema.oneOf ?? [], ...schema.anyOf ?? []].flatMap(forms)] : []);
  const found = path.reduce((outer, name) => outer.flatMap((one) => forms(one.properties?.[name] ?? one.additionalProperties)), forms(schemas.Site));
  const items = isValue ? found.flatMap((one) => one.enum ?? []).map((name) => ({ name, text: text(name), note: '' }))
    : found.flatMap((one) => Object.entries(one.properties ?? {})).filter(([, one]) => !isHeader || forms(one).some((form) => form.type === 'object'))
      .map(([name, one]) => ({ name, text: isHeader ? name : `${name} = `, note: one.description?.split(/(?<=\.) /)[0] ?? '' }));
  return { word, items: items.filter((one) => one.text.startsWith(word) && one.text !== word && !MANAGED.includes(one.name)) };
}
