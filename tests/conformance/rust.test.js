import { binary } from "../sdk/js/support/processes.js";
import { describeWorlds } from "./suite.js";

describeWorlds(3, { Rust: [binary("oncewire-rust-adapter")] });
