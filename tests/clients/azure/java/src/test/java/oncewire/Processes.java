package oncewire;

import java.nio.file.Path;
import java.util.List;

/** The binaries of the workspace, as child processes that end with the tests. */
final class Processes {
    static {
        Runnable killAll = () -> ProcessHandle.current().descendants().forEach(ProcessHandle::destroyForcibly);
        Runtime.getRuntime().addShutdownHook(new Thread(killAll));
    }

    private Processes() {}

    static ProcessBuilder of(String name, String... arguments) {
        var folder = System.getenv().getOrDefault("ONCEWIRE_BIN_DIR", "../../../../target/debug");
        var builder = new ProcessBuilder(Path.of(folder, name).toString());
        builder.command().addAll(List.of(arguments));
        return builder;
    }
}
