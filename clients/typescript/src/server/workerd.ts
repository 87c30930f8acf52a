/**
 * True in Cloudflare Workers, where no call may wait for another. The two may
 * belong to different requests. workerd cancels a request that waits only for
 * another's promise, and drops the unfinished calls of a request that has ended.
 */
export function isWorkerd(): boolean {
  return globalThis.navigator?.userAgent === "Cloudflare-Workers";
}
