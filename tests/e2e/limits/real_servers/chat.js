// A socket.io server: chat.js serve PORT
// Its clients, which print whether each got its echo: chat.js visit COUNT PER_SECOND PAUSE_S PORT...
const http = require('http');

const [role, ...numbers] = process.argv.slice(2);
const sleep = (seconds) => new Promise((resolve) => setTimeout(resolve, 1000 * seconds));

function serve(port) {
  const server = new (require('socket.io').Server)(port);
  server.on('connection', (socket) => socket.on('echo', (text, reply) => reply(text)));
}

// The session must last from the first poll, through the upgrade to a WebSocket, to the end of the pause.
async function visit(number, port, pause) {
  const lookup = (host, options, found) => found(null, '127.0.0.1', 4);
  const agent = new http.Agent({ localAddress: `127.3.${number >> 7}.${1 + (number & 127)}`, lookup, autoSelectFamily: false });
  const socket = require('socket.io-client')(`http://chat.test:${port}`, { agent, forceNew: true, reconnection: false });
  try {
    await socket.timeout(25_000).emitWithAck('echo', 'first');
    await sleep(pause);
    return (await socket.timeout(25_000).emitWithAck('echo', 'second')) === 'second';
  } catch {
    return false;
  } finally {
    socket.close();
  }
}

async function visitAll(count, rate, pause, ...ports) {
  const visits = Array.from({ length: count }, (_, n) => sleep(n / rate).then(() => visit(n, ports[n % ports.length], pause)));
  console.log(JSON.stringify(await Promise.all(visits)));
  process.exit();
}

(role === 'serve' ? serve : visitAll)(...numbers.map(Number));
