/**
 * Marks what a React hook passes to the client. A hook shows the gaps of its own
 * group, so those need no warning, but it hears nothing for the application. The
 * symbol is registered, because the hooks are a bundle of their own.
 */
export const HOOK: unique symbol = Symbol.for("oncewire.hook");

export interface HookOptions {
  /** Called when the handle has joined, has continued, or has counted a gap. */
  [HOOK]?: () => void;
}
