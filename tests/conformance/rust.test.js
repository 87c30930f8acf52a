import { binary } from "../sdk/js/support/processes.js";
import { describeWorlds } from "./suite.js";

describeWorlds({ Rust: [binary("oncewire-rust-adapter")] });
