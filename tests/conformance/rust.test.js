import { binary } from "../tools/js/processes.js";
import { describeClient } from "./suite.js";

describeClient(3, { Rust: [binary("oncewire-rust-adapter")] });
