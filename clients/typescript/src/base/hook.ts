/**
 * Marks the options that a React hook passes to `group()`. The hook shows that
 * group's gaps, which affects the client's warnings.
 *
 * The symbol is registered, because the hooks are a bundle of their own.
 */
export const HOOK: unique symbol = Symbol.for("oncewire.hook");

export interface HookOptions {
  /** Called when the handle has joined, has continued, or has counted a gap. */
  [HOOK]?: () => void;
}
