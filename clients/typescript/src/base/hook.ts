/**
 * Marks what a React hook passes to the client, which affects its warnings:
 *
 * - In the options of `group()`, it says that the hook shows that group's gaps.
 * - On a listener, it says that the application itself is not listening.
 *
 * The symbol is registered, because the hooks are a bundle of their own.
 */
export const HOOK: unique symbol = Symbol.for("oncewire.hook");

export interface HookOptions {
  /** Called when the handle has joined, has continued, or has counted a gap. */
  [HOOK]?: () => void;
}

/** Marks a listener as a hook's, so that its event is still logged. */
export function hookListener(listener: () => void): () => void {
  return Object.assign(listener, { [HOOK]: true });
}
