package oncewire;

import static com.azure.messaging.webpubsub.models.WebPubSubContentType.TEXT_PLAIN;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.azure.core.credential.AccessToken;
import com.azure.core.credential.AzureKeyCredential;
import com.azure.core.credential.TokenCredential;
import com.azure.core.exception.HttpResponseException;
import com.azure.core.http.HttpHeaderName;
import com.azure.core.http.rest.RequestOptions;
import com.azure.core.util.BinaryData;
import java.nio.file.Path;
import java.time.OffsetDateTime;
import java.util.List;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import reactor.core.publisher.Mono;

/** The official service SDK when answers get lost, the gateway restarts, or the credential is wrong. */
@ExtendWith(GatewayLog.Printer.class)
class FailuresTest {
    @TempDir
    Path folder;

    @ParameterizedTest
    @ValueSource(strings = {"sync", "async"})
    void aRetryWithARequestIdIsPublishedOnce(String kind) throws Exception {
        assertEquals(List.of("x", "last"), afterALostAnswer(kind, withId()));
    }

    /** The documentation warns of this. If a newer SDK sends an id by itself, the warning can go. */
    @ParameterizedTest
    @ValueSource(strings = {"sync", "async"})
    void aRetryWithoutARequestIdIsPublishedTwice(String kind) throws Exception {
        assertEquals(List.of("x", "x"), afterALostAnswer(kind, new RequestOptions()));
    }

    @ParameterizedTest
    @ValueSource(strings = {"sync", "async"})
    void aRequestIdIsRememberedOverAKillAndAnOrderlyRestart(String kind) throws Exception {
        try (var gateway = new Gateway(folder, "http");
                var client = gateway.connect(gateway.endpoint())) {
            var service = service(kind, gateway, gateway.endpoint());
            assertFalse(sendIsDuplicate(service, withId()));
            gateway.kill();
            gateway.start();
            assertTrue(sendIsDuplicate(service, withId()));
            gateway.stop();
            gateway.start();
            assertTrue(sendIsDuplicate(service, withId()));
            service.call("sendToAll", "last", TEXT_PLAIN);
            assertEquals(List.of("x", "last"), client.take(2));
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"sync", "async"})
    void aWrongKeyAndATokenCredentialGet401(String kind) throws Exception {
        try (var gateway = new Gateway(folder, "https")) {
            var wrongKey = new AzureKeyCredential(Gateway.ACCESS_KEY + "x");
            TokenCredential provider = request -> Mono.just(new AccessToken("foreign", OffsetDateTime.now().plusHours(1)));
            for (var builder : List.of(gateway.service().credential(wrongKey), gateway.service().credential(provider))) {
                var service = new Service(builder.endpoint(gateway.endpoint()), kind);
                var refusal = assertThrows(HttpResponseException.class, () -> service.call("sendToAll", "x", TEXT_PLAIN));
                assertEquals(401, refusal.getResponse().getStatusCode());
            }
        }
    }

    /** Sends "x", whose first answer is cut off, and then "last". Returns the first two messages that arrive. */
    private List<String> afterALostAnswer(String kind, RequestOptions options) throws Exception {
        try (var gateway = new Gateway(folder, "http");
                var proxy = new Proxy(gateway);
                var client = gateway.connect(gateway.endpoint())) {
            proxy.cut(1, 1);
            var service = service(kind, gateway, proxy.endpoint);
            sendIsDuplicate(service, options);
            service.call("sendToAll", "last", TEXT_PLAIN);
            return client.take(2);
        }
    }

    private static Service service(String kind, Gateway gateway, String endpoint) throws Exception {
        return new Service(gateway.service().connectionString(Gateway.connectionString(endpoint)), kind);
    }

    private static boolean sendIsDuplicate(Service service, RequestOptions options) throws Exception {
        var response = service.request("sendToAll", BinaryData.fromString("x"), TEXT_PLAIN, 1L, options);
        return "true".equals(response.getHeaders().getValue(HttpHeaderName.fromString("x-oncewire-duplicate")));
    }

    private static RequestOptions withId() {
        return new RequestOptions().setHeader(HttpHeaderName.X_MS_CLIENT_REQUEST_ID, "the-same-id");
    }
}
