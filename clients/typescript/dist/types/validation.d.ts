import type { Upstream } from "./frames.js";
export declare function check(isValid: unknown, rule: string): asserts isValid;
/** Throws a `RefusedError` with the code `BadRequest` if the gateway could not decode the frame. */
export declare function validate(frame: Upstream): void;
