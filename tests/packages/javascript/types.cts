import oncewire = require("oncewire");

export const endpoint: Promise<string> = oncewire.startGateway().then((gateway) => gateway.endpoint);
