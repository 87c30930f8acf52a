package oncewire;

import static org.junit.jupiter.api.Assertions.fail;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.regex.Pattern;
import org.junit.jupiter.api.extension.AfterTestExecutionCallback;
import org.junit.jupiter.api.extension.ExtensionContext;

/** A gateway's log file. A panic in it fails the test, and so does an ERROR that the test has not declared. */
final class GatewayLog {
    private static final Pattern ERROR = Pattern.compile("\\dZ +ERROR |\"level\":\"ERROR\"");
    private static final String COLOUR = "\\e\\[[\\d;]*m";
    private static final List<GatewayLog> ALL = new CopyOnWriteArrayList<>();

    final Path file;
    private final List<Pattern> declared = new ArrayList<>();

    GatewayLog(Path file) {
        this.file = file;
        ALL.add(this);
    }

    /** Allows the ERRORs that match, earlier ones too. It does not demand one, and never allows a panic. */
    void allowError(String pattern) {
        declared.add(Pattern.compile(pattern));
    }

    /** Fails if there has been a panic or an undeclared ERROR. */
    void check() throws IOException {
        for (var line : text().split("\n")) {
            if (isFault(line)) fail("the gateway logged a panic or an undeclared ERROR:\n" + line);
        }
    }

    String text() throws IOException {
        return Files.readString(file).replaceAll(COLOUR, "");
    }

    private boolean isFault(String line) {
        if (line.contains("panicked at")) return true;
        if (!ERROR.matcher(line).find()) return false;
        return declared.stream().noneMatch(pattern -> pattern.matcher(line).find());
    }

    /** Prints the logs of a test that has failed. Each test class that starts a gateway is extended with it. */
    static final class Printer implements AfterTestExecutionCallback {
        @Override
        public void afterTestExecution(ExtensionContext context) throws IOException {
            if (context.getExecutionException().isEmpty()) return;
            for (var log : ALL) {
                // The logs of earlier tests have gone with their temporary folders.
                if (Files.exists(log.file)) System.err.println("the log of the gateway:\n" + log.text());
            }
        }
    }
}
