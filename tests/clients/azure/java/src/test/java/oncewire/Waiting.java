package oncewire;

import static org.junit.jupiter.api.Assertions.fail;

import java.util.concurrent.Callable;

/** Waits for conditions. The timeout only guards against hangs: no test depends on timing. */
final class Waiting {
    static final long PATIENCE_MS = hangTimeoutMs(120_000);

    private static final int TURN_MS = 5;

    /** The timeout is counted in polls, so that a stalled machine does not use it up. */
    private static final long TURNS_MAX = PATIENCE_MS / TURN_MS;

    private Waiting() {}

    /** Returns the default, unless the variable replaces it, so that a wait in vain fails sooner. */
    private static long hangTimeoutMs(long defaultMs) {
        var name = "ONCEWIRE_TEST_TIMEOUT_SECONDS";
        var text = System.getenv(name);
        if (text == null) return defaultMs;
        if (!text.matches("0*[1-9][0-9]*")) {
            throw new IllegalArgumentException(name + " must be a positive integer, not \"" + text + "\"");
        }
        return Long.parseLong(text) * 1_000;
    }

    static void until(String what, Callable<Boolean> condition) throws Exception {
        for (long turn = 0; !condition.call(); turn++) {
            if (turn == TURNS_MAX) fail("timed out: " + what);
            Thread.sleep(TURN_MS);
        }
    }
}
