import { TYPESCRIPT } from "./commands.js";
import { describeClient } from "./suite.js";

describeClient(4, { TypeScript: TYPESCRIPT }, { protocol: "protobuf" });
