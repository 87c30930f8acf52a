/**
 * Holds back the questions that are asked before a chat has loaded, such as by
 * an effect of its first render.
 */
import { useCallback, useEffect, useRef, useState } from "react";

import { type Deferred, deferred } from "../base/async.js";

interface Gate {
  /** True while a call of `wait` is pending. */
  readonly isWaiting: boolean;
  /**
   * Resolves to true after the next render in which the gate is open, or to
   * false if `cancel` comes first.
   */
  wait(): Promise<boolean>;
  cancel(): void;
}

/** `wait` and `cancel` are the same in every render. */
export function useGate(isOpen: boolean): Gate {
  const pending = useRef<Deferred<boolean> | undefined>(undefined);
  const [awaited, setAwaited] = useState<Deferred<boolean>>();

  const settle = useCallback((hasOpened: boolean) => {
    pending.current?.resolve(hasOpened);
    pending.current = undefined;
    setAwaited(undefined);
  }, []);
  useEffect(() => {
    if (isOpen && awaited) settle(true);
  }, [isOpen, awaited, settle]);

  const wait = useCallback(() => {
    pending.current ??= deferred<boolean>();
    setAwaited(pending.current);
    return pending.current.promise;
  }, []);
  const cancel = useCallback(() => settle(false), [settle]);
  return { isWaiting: awaited !== undefined, wait, cancel };
}
