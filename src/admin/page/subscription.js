/** The dialog that shows one subscription with its messages, and pauses it. */
import { change } from "./api.js";
import { Dialog } from "./dialog.js";
import { button, h, setChildren } from "./dom.js";
import { Fields } from "./fields.js";
import { badge, bytes, count, duration, name, plural } from "./format.js";
import { STATES, messageList } from "./messages.js";
import { apiPath } from "./route.js";
import { openSettings } from "./settings.js";

const FIELDS = {
  Hub: (subscription) => subscription.hub,
  Groups: ({ groups }) => groups.map((group) => h("div", {}, name(group))),
  Order: ({ ordered }) =>
    ordered && "One message of each group at a time, in order.",
  Delay: ({ delaySeconds }) =>
    delaySeconds > 0 &&
    `A message is due ${count(delaySeconds)} s after its publish.`,
  Rate: ({ deliveriesPerSecond }) =>
    deliveriesPerSecond > 0 &&
    `New leases are limited to ${deliveriesPerSecond} a second, for all workers together.`,
  Paused: ({ paused }) =>
    paused && [
      badge("paused", "warn"),
      " Workers get no new leases. Publishing and retention go on.",
    ],
  Backlog: describeBacklog,
  Messages: (subscription) =>
    [...STATES, "completed", "replayed"]
      .map((field) => `${count(subscription[field])}\u00a0${field}`)
      .join(", "),
  Dropped: ({ skipped }) =>
    skipped > 0 &&
    `${count(skipped)} purged, or dead for longer than the retention.`,
  "Oldest waiting": ({ waiting, oldestWaitingSeconds }) =>
    waiting > 0 && duration(oldestWaitingSeconds),
  "Due retries": ({ dueRetries }) => dueRetries > 0 && count(dueRetries),
  "Oldest due": ({ oldestDueSeconds }) =>
    oldestDueSeconds > 0 && duration(oldestDueSeconds),
  Held: ({ held }) =>
    held > 0 &&
    `${plural(held, "waiting message")} behind an earlier one of the same group.`,
  Lost: ({ lost }) =>
    lost > 0 && [
      badge(count(lost), "bad"),
      " The store no longer has them. Restore a backup, or give them up.",
    ],
  Stalled: ({ stalled, blockingGroup }) =>
    stalled && [badge("stalled", "bad"), ...explainStall(blockingGroup)],
};

export function openSubscription(target) {
  const path = apiPath(target);
  const dialog = new Dialog();
  const fields = new Fields(FIELDS);
  const messages = messageList(dialog, path);
  const pauseButton = button("", () => dialog.act(togglePause));
  const settingsButton = button("Settings…", () =>
    openSettings(dialog, path, subscription),
  );
  let subscription;

  function show(latest) {
    subscription = { hub: target.hub, ...latest };
    fields.show(subscription);
    messages.update(subscription);
    const verb = subscription.paused ? "Resume" : "Pause";
    setChildren(pauseButton, `${verb} deliveries`);
    showControls(true);
  }

  function showGone(error) {
    showControls(false);
    dialog.tell(
      subscription ? "This subscription has been deleted." : error.message,
    );
  }

  function showControls(areShown) {
    for (const control of [messages.element, pauseButton, settingsButton])
      control.hidden = !areShown;
  }

  async function togglePause() {
    show(await change("PATCH", path, { paused: !subscription.paused }));
    return subscription.paused ? "Deliveries are paused." : "Deliveries go on.";
  }

  showControls(false);
  dialog.open({
    title: name(target.id),
    body: [fields.element, messages.element],
    actions: [dialog.backButton(), pauseButton, settingsButton],
    isLarge: true,
  });
  dialog.poll(path, show, showGone);
  return dialog;
}

function describeBacklog(subscription) {
  const { backlogBytes, backlogBytesMax, backlogMax } = subscription;
  const size = `${bytes(backlogBytes)} of ${bytes(backlogBytesMax)}`;
  const length = count(subscription.waiting + subscription.outstanding);
  const usage = backlogMax
    ? `${length} of ${plural(backlogMax, "message")}, ${size}`
    : size;
  return `${usage}. At a limit, publishes to its groups are refused.`;
}

function explainStall(blockingGroup) {
  if (blockingGroup === undefined) {
    return [
      " Too many messages are delayed or dead, so no further one is started.",
    ];
  }
  return [
    " Too many messages are held, so no later one is started. The group with the most is ",
    name(blockingGroup),
    ".",
  ];
}
