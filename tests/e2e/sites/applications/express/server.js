// Usage: node server.js PORT DIRECTORY. The cookie `member` stands for a session.
const fs = require('node:fs');
const path = require('node:path');
const express = require('express');

const [port, root] = process.argv.slice(2);

// Files of one size and time get the same ETag and Last-Modified, as after unpacking an archive.
function write(name, text) {
  const file = path.join(root, name);
  const time = new Date('2024-01-01T00:00:00Z');
  fs.mkdirSync(path.dirname(file), { recursive: true });
  fs.writeFileSync(file, text);
  fs.utimesSync(file, time, time);
}

for (const member of ['ann', 'bob', 'eve', 'joe']) write(`members/${member}.txt`, `The file of ${member}`);
write('handbook.txt', 'The handbook');
write('assets/app.js', 'console.log("app");');

const app = express();
const responses = [];

app.get('/responses', (request, response) => response.json(responses));

app.use((request, response, next) => {
  request.member = /\bmember=(\w+)/.exec(request.get('Cookie') ?? '')?.[1];
  response.on('finish', () => responses.push(`${request.originalUrl} ${response.statusCode}`));
  next();
});

app.use('/assets', express.static(path.join(root, 'assets'), { maxAge: '1h' }));

app.get('/download', (request, response) => {
  if (!request.member) return response.sendStatus(401);
  response.sendFile(`members/${request.member}.txt`, { root });
});

app.get('/handbook', (request, response) => {
  if (request.member) response.set('X-Member', request.member);
  response.sendFile('handbook.txt', { root });
});

app.listen(Number(port), '127.0.0.1');
