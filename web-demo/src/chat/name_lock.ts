/**
 * Tells other tabs which user name this one has, by holding a Web Lock until
 * the page is unloaded.
 */
export class NameLock {
  #release: (() => void) | undefined;

  /** Takes `name`, even if other tabs have it too. */
  keep(name: string): void {
    void navigator.locks?.request(
      lockOf(name),
      { mode: "shared" },
      this.#replace(),
    );
  }

  /** Takes and returns the first name that no other tab has. */
  async takeFree(names: string[]): Promise<string> {
    const before = this.#release;
    const { held = [] } = (await navigator.locks?.query()) ?? {};
    const free = names.find(
      (name) => !held.some((lock) => lock.name === lockOf(name)),
    );
    const name = free ?? `${names[0]} ${Math.ceil(Math.random() * 1_000)}`;
    // The user may have entered with another name in the meantime.
    if (this.#release === before) this.keep(name);
    return name;
  }

  /**
   * Releases the previous lock, and returns the callback that holds the next
   * one.
   */
  #replace(): () => Promise<void> {
    this.#release?.();
    const released = new Promise<void>((resolve) => {
      this.#release = resolve;
    });
    return () => released;
  }
}

function lockOf(name: string): string {
  return `oncewire/chat-user/${name}`;
}
