/**
 * Runs first in Hermes, and takes the place of React Native's native half. It prints its calls, and `hermes.js` answers
 * with `receive`.
 */
import base64 from "base64-js";

function call(name, ...args) {
  print(`call ${JSON.stringify([name, ...args])}`);
}

const timers = new Map();
let lastTimer = 0;

function addTimer(callback, milliseconds = 0, repeats = false) {
  timers.set(++lastTimer, { callback, milliseconds, repeats });
  call("timer", lastTimer, milliseconds);
  return lastTimer;
}

function onTimer(id) {
  const timer = timers.get(id);
  if (timer?.repeats) call("timer", id, timer.milliseconds);
  else timers.delete(id);
  timer?.callback();
}

const describe = (value) => value?.stack ?? value;
const log = (...values) => call("log", values.map(describe).join(" "));

Object.assign(globalThis, {
  window: globalThis,
  call,
  receive(name, event) {
    if (name === "timer") onTimer(event);
    else __rctDeviceEventEmitter.emit(name, event);
  },
  setTimeout: (callback, milliseconds) => addTimer(callback, milliseconds),
  setInterval: (callback, milliseconds) =>
    addTimer(callback, milliseconds, true),
  clearTimeout: (id) => timers.delete(id),
  clearInterval: (id) => timers.delete(id),
  console: { log, warn: log, error: log, assert() {} },
  performance: { now: () => Date.now() },
  nativeModuleProxy: {
    PlatformConstants: { getConstants: () => ({}) },
    WebSocketModule: {
      connect: (url, protocols, _, id) => call("connect", id, url, protocols),
      send: (text, id) => call("send", id, text),
      sendBinary: (base64, id) => call("sendBinary", id, base64),
      close: (code, _, id) => call("close", id, code),
    },
  },
});

// The newest Hermes that can be installed as a program is 0.12. That of React Native 0.79 also has these.
globalThis.btoa = (text) =>
  base64.fromByteArray(text.split("").map((one) => one.charCodeAt(0)));
globalThis.atob = (text) => String.fromCharCode(...base64.toByteArray(text));
Object.defineProperty(Array.prototype, "at", {
  value(index) {
    return this[index < 0 ? this.length + index : index];
  },
});
Promise.allSettled = (promises) =>
  Promise.all(
    promises.map((promise) =>
      Promise.resolve(promise).then(
        (value) => ({ status: "fulfilled", value }),
        (reason) => ({ status: "rejected", reason }),
      ),
    ),
  );
