package oncewire;

import static oncewire.Waiting.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.fail;

import com.azure.core.http.netty.NettyAsyncHttpClientBuilder;
import com.azure.messaging.webpubsub.WebPubSubServiceClientBuilder;
import com.azure.messaging.webpubsub.models.GetClientAccessTokenOptions;
import io.netty.handler.ssl.SslContext;
import io.netty.handler.ssl.SslContextBuilder;
import java.lang.ProcessBuilder.Redirect;
import java.net.BindException;
import java.net.DatagramSocket;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Random;
import reactor.netty.http.client.HttpClient;

/** A real gateway process with the disk store. It keeps its port over restarts. */
final class Gateway implements AutoCloseable {
    static final String ACCESS_KEY = "sdk-tests-access-key-0123456789abcdef";

    final GatewayLog log;
    private final Path folder;
    private final String scheme;
    private final DatagramSocket portReservation = reservePort();
    private final int port = portReservation.getLocalPort();
    private Process process;

    /** Starts it. With the scheme {@code https} it makes a certificate for itself. */
    Gateway(Path folder, String scheme) throws Exception {
        this.folder = folder;
        this.scheme = scheme;
        log = new GatewayLog(folder.resolve("log"));
        start();
    }

    void start() throws Exception {
        var output = folder.resolve("output");
        var builder = Processes.of("oncewire", "serve", "--access-key", ACCESS_KEY, "--data-dir", folder + "/data");
        builder.command().addAll(isSecured() ? List.of("--tls-self-signed", "--tls-listen") : List.of("--listen"));
        builder.command().add(address());
        builder.redirectOutput(output.toFile()).redirectError(Redirect.appendTo(log.file.toFile()));
        process = builder.start();
        until("the gateway's ready line", () -> {
            if (!process.isAlive()) fail("the gateway ended before it was ready\n" + log.text());
            return Files.readString(output).endsWith("\n");
        });
    }

    /** Reserves a loopback port below the kernel's range, as tests/tools/js/ports.js does. */
    private static DatagramSocket reservePort() throws Exception {
        while (true) {
            try {
                return new DatagramSocket(new InetSocketAddress("127.0.0.1", new Random().nextInt(10_100, 20_000)));
            } catch (BindException reservedByAnotherTest) {
                continue;
            }
        }
    }

    /** Ends it with SIGKILL. */
    void kill() throws Exception {
        process.destroyForcibly().waitFor();
    }

    /** Ends it with SIGTERM. Fails if it ends badly or its log has a fault. */
    void stop() throws Exception {
        process.destroy();
        until("the gateway's end", () -> !process.isAlive());
        log.check();
        assertEquals(0, process.exitValue(), log.text());
    }

    @Override
    public void close() throws Exception {
        stop();
    }

    String address() {
        return "127.0.0.1:" + port;
    }

    String endpoint() {
        return scheme + "://" + address();
    }

    static String connectionString(String endpoint) {
        return "Endpoint=" + endpoint + ";AccessKey=" + ACCESS_KEY + ";Version=1.0;";
    }

    /** A builder for the hub {@code chat} that trusts the gateway's certificate. It has no credential yet. */
    WebPubSubServiceClientBuilder service() throws Exception {
        var builder = new WebPubSubServiceClientBuilder().hub("chat");
        if (!isSecured()) return builder;
        var trust = trust();
        var http = HttpClient.create().secure(tls -> tls.sslContext(trust).handshakeTimeoutMillis(Waiting.PATIENCE_MS));
        return builder.httpClient(new NettyAsyncHttpClientBuilder(http).build());
    }

    /** Connects a client that may join and publish, to this gateway's endpoint or to that of a proxy before it. */
    ModelClient connect(String endpoint) throws Exception {
        var token = new GetClientAccessTokenOptions().addRole("webpubsub.joinLeaveGroup").addRole("webpubsub.sendToGroup");
        var service = service().connectionString(connectionString(endpoint)).buildClient();
        return new ModelClient(service.getClientAccessToken(token).getUrl(), trust());
    }

    /** The TLS settings of a client, or null for plain http. */
    SslContext trust() throws Exception {
        var certificate = folder.resolve("data/self-signed-certificate.pem").toFile();
        return isSecured() ? SslContextBuilder.forClient().trustManager(certificate).build() : null;
    }

    private boolean isSecured() {
        return scheme.equals("https");
    }
}
