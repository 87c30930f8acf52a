import { binary } from "../sdk/js/support/processes.js";
import { describeClient } from "./suite.js";

describeClient(3, { Rust: [binary("oncewire-rust-adapter")] });
