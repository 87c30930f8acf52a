import { repositoryFile } from "../sdk/js/support/processes.js";
import { describeWorlds } from "./suite.js";

const ADAPTER = repositoryFile("tests/conformance/adapters/typescript.js");

// Reading certificates would take half of the CPU time of each start.
delete process.env.NODE_EXTRA_CA_CERTS;

describeWorlds(4, { TypeScript: [process.execPath, ADAPTER] });
