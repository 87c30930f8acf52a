import { repositoryFile } from "../sdk/js/support/processes.js";
import { describeWorlds } from "./suite.js";

const ADAPTER = repositoryFile("tests/conformance/adapters/typescript.js");

describeWorlds({ TypeScript: [process.execPath, ADAPTER] });
