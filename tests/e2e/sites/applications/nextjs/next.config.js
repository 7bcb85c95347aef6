// By default, a build asks the npm registry for security updates.
module.exports = { experimental: { agentUpgrade: false } };
