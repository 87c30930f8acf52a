import oncewire = require("oncewire");

export const endpoint: Promise<string> = oncewire.startGateway({}, { binary: oncewire.binaryPath() }).then((gateway) => gateway.endpoint);
