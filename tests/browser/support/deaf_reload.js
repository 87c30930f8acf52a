/**
 * An init script for tests that need the lab's burst to be in flight at a reload. A page lives until the next one has
 * arrived, which can take longer than the burst. So its sockets receive nothing once "Reload the page" has been pressed.
 */
export function deafenOnReload() {
  let isDeaf = false;
  const onClick = ({ target }) => (isDeaf ||= target.closest("#fault-reload"));
  addEventListener("click", onClick, { capture: true });
  globalThis.WebSocket = class extends WebSocket {
    constructor(...parameters) {
      super(...parameters);
      this.addEventListener("message", (event) => {
        if (isDeaf) event.stopImmediatePropagation();
      });
    }
  };
}
