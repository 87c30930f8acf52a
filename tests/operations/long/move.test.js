/**
 * The tests of backup and restore at full size.
 */
process.env.ONCEWIRE_FULL_SIZE = "1";
await import("../test/move.test.js");
