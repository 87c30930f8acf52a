package oncewire;

import static org.junit.jupiter.api.Assertions.fail;

import java.util.concurrent.Callable;

/** Waits for conditions. The limit is a safety net: no test passes or fails by how long something took. */
final class Waiting {
    private static final int TURN_MS = 5;

    /** Two minutes, counted in turns, so that a machine that stands still does not use them up. */
    private static final int TURNS_MAX = 120_000 / TURN_MS;

    private Waiting() {}

    static void until(String what, Callable<Boolean> condition) throws Exception {
        for (int turn = 0; !condition.call(); turn++) {
            if (turn == TURNS_MAX) fail("timed out: " + what);
            Thread.sleep(TURN_MS);
        }
    }
}
