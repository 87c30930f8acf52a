package oncewire;

import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.lang.ProcessBuilder.Redirect;
import java.util.List;
import java.util.Map;

/** An {@code oncewire-proxy} process before a gateway. It breaks connections at exact bytes. */
final class Proxy implements AutoCloseable {
    private static final ObjectMapper JSON = new ObjectMapper();

    final String endpoint;
    private final Process process;
    private final int number;

    Proxy(Gateway gateway) throws Exception {
        process = Processes.of("oncewire-proxy").redirectError(Redirect.DISCARD).start();
        var opened = ask(Map.of("do", "open", "upstream", gateway.address()));
        number = opened.get("proxy").asInt();
        endpoint = "http://" + opened.get("address").asText();
    }

    /** Resets a connection, counted from 1, when the gateway has sent so many bytes over it. */
    void cut(int connection, int afterBytes) throws Exception {
        var fault = Map.of("direction", "server_to_client", "after_bytes", afterBytes, "action", "cut_rst");
        ask(Map.of("do", "plan", "proxy", number, "connection", connection, "faults", List.of(fault)));
    }

    @Override
    public void close() throws Exception {
        process.destroyForcibly().waitFor();
    }

    private JsonNode ask(Map<String, Object> command) throws Exception {
        ObjectNode line = JSON.valueToTree(command);
        process.outputWriter().append(line.put("id", 1) + "\n").flush();
        var reply = JSON.readTree(process.inputReader().readLine());
        assertTrue(reply.get("ok").asBoolean(), reply.toString());
        return reply;
    }
}
