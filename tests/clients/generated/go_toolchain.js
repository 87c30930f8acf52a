/**
 * What the tests that build Go programs share.
 */
import { spawnSync } from "node:child_process";

const [, minor = 0] =
  /go1\.(\d+)/.exec(
    spawnSync("go", ["version"], { encoding: "utf8" }).stdout,
  ) ?? [];

/** The reason to skip a test, or false. The guide asks for this version. */
export const withoutGo = Number(minor) < 27 && "there is no Go 1.27 or later";

/** On a fresh machine, Go also compiles its standard library. Without optimisation, that takes a third less time. */
export const QUICK_BUILD = {
  CGO_ENABLED: "0",
  GOFLAGS: "'-gcflags=all=-N -l -dwarf=false'",
};
