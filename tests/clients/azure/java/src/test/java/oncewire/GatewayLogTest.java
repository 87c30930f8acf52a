package oncewire;

import static java.nio.file.StandardOpenOption.APPEND;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** The check of a gateway's log, on which all other tests rely. */
@ExtendWith(GatewayLog.Printer.class)
class GatewayLogTest {
    private static final String ERROR = "2027-01-02T03:04:05.678901Z ERROR oncewire: broken";
    private static final String COLOURED = "\033[2m2027-01-02T03:04:05.678901Z\033[0m \033[31mERROR\033[0m broken";
    private static final String JSON = "{\"level\":\"ERROR\",\"fields\":{\"message\":\"broken\"}}";
    private static final String PANIC = "thread 'broken' panicked at src/lib.rs:1:1:";

    @TempDir
    Path folder;

    @ParameterizedTest
    @ValueSource(strings = {ERROR, COLOURED, JSON, PANIC})
    void aFaultFailsHoweverMuchFollows(String line) throws Exception {
        var log = logOf(line + "\nfine".repeat(5_000));
        log.allowError("something else");
        assertThrows(AssertionError.class, log::check);
    }

    @Test
    void anErrorCanBeDeclaredButNotAPanic() throws Exception {
        var log = logOf(ERROR + "\n");
        log.allowError("broken");
        log.check();
        Files.writeString(log.file, PANIC, APPEND);
        assertThrows(AssertionError.class, log::check);
    }

    @Test
    void theLogOfAKilledGatewayIsChecked() throws Exception {
        var gateway = new Gateway(folder, "http");
        gateway.kill();
        Files.writeString(gateway.log.file, PANIC, APPEND);
        var failure = assertThrows(AssertionError.class, gateway::close);
        assertTrue(failure.getMessage().startsWith("the gateway logged a panic"), failure.getMessage());
    }

    private GatewayLog logOf(String text) throws Exception {
        return new GatewayLog(Files.writeString(folder.resolve("log"), text));
    }
}
