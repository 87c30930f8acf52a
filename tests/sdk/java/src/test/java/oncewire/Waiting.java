package oncewire;

import static org.junit.jupiter.api.Assertions.fail;

import java.util.concurrent.Callable;

/** Waits for conditions. The timeout only guards against hangs: no test depends on timing. */
final class Waiting {
    private static final int TURN_MS = 5;

    /** Two minutes, counted in polls, so that a stalled machine does not use up the timeout. */
    private static final int TURNS_MAX = 120_000 / TURN_MS;

    private Waiting() {}

    static void until(String what, Callable<Boolean> condition) throws Exception {
        for (int turn = 0; !condition.call(); turn++) {
            if (turn == TURNS_MAX) fail("timed out: " + what);
            Thread.sleep(TURN_MS);
        }
    }
}
