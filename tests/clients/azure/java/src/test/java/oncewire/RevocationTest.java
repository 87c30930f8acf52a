package oncewire;

import static com.azure.messaging.webpubsub.models.WebPubSubContentType.TEXT_PLAIN;
import static oncewire.Waiting.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.azure.messaging.webpubsub.WebPubSubServiceClient;
import com.azure.messaging.webpubsub.models.GetClientAccessTokenOptions;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.nimbusds.jose.JWSAlgorithm;
import com.nimbusds.jose.JWSHeader;
import com.nimbusds.jose.crypto.MACSigner;
import com.nimbusds.jwt.JWTClaimsSet;
import com.nimbusds.jwt.SignedJWT;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.net.http.WebSocket;
import java.net.http.WebSocketHandshakeException;
import java.nio.file.Path;
import java.time.Instant;
import java.util.Date;
import java.util.List;
import java.util.concurrent.ExecutionException;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;

/** Tests the service SDK's tokens, and a client that behaves like the client SDK, after a revocation. */
@ExtendWith(GatewayLog.Printer.class)
class RevocationTest {
    private static final HttpClient HTTP = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

    private Gateway gateway;
    private WebPubSubServiceClient service;

    @BeforeEach
    void start(@TempDir Path folder) throws Exception {
        gateway = new Gateway(folder, "http");
        service = gateway.service().connectionString(Gateway.connectionString(gateway.endpoint())).buildClient();
    }

    @AfterEach
    void stop() throws Exception {
        gateway.close();
    }

    @Test
    void aClientOpensANewSessionWithTheRightsOfANewUrl() throws Exception {
        try (var client = new ModelClient(generatedUrl("group=kept&group=lost"), null)) {
            var first = client.connectionId;
            client.reconnectWith(() -> generatedUrl("group=kept"));
            post("users/ann/:revokeTokens");
            service.sendToGroup("lost", "right after the revocation", TEXT_PLAIN);
            until("the end of the session", () -> client.closeCodes.contains(1008));
            until("a new session", () -> client.sockets == 3 && client.connectionId != null);
            assertNotEquals(first, client.connectionId);
            assertEquals(List.of(4001, 1008), client.closeCodes);
            service.sendToGroup("lost", "in the new session", TEXT_PLAIN);
            service.sendToGroup("kept", "last", TEXT_PLAIN);
            assertEquals(List.of("last"), client.take(1));
        }
    }

    @Test
    void aClientGetsNothingWithASavedUrl() throws Exception {
        var saved = generatedUrl("group=g");
        try (var client = new ModelClient(saved, null)) {
            client.reconnectWith(() -> saved);
            post("users/ann/:revokeTokens");
            service.sendToGroup("g", "secret", TEXT_PLAIN);
            until("two refusals", () -> client.refusals >= 2);
            assertEquals(List.of(4001, 1008), client.closeCodes);
            assertEquals(0, client.waiting());
        }
    }

    /** The guide's program adds the claim, and tests/docs/generated/java.test.js runs it for a user who was revoked. */
    @Test
    void theSdksTokensHaveNoIssueTimeSoEvenNewOnesAreRefused() throws Exception {
        post("users/ann/:revokeTokens?issuedBefore=" + Instant.now().minusSeconds(60));
        var token = service.getClientAccessToken(new GetClientAccessTokenOptions().setUserId("ann"));
        assertNull(SignedJWT.parse(token.getToken()).getJWTClaimsSet().getClaim("iat"));
        var handshake = HTTP.newWebSocketBuilder().buildAsync(URI.create(token.getUrl()), new WebSocket.Listener() {});
        var failure = assertThrows(ExecutionException.class, handshake::get);
        var response = ((WebSocketHandshakeException) failure.getCause()).getResponse();
        assertEquals(401, response.statusCode());
    }

    /** A URL for ann with a token that the gateway has signed, as the SDK gets one with a {@code TokenCredential}. */
    private String generatedUrl(String query) throws Exception {
        var token = new ObjectMapper().readTree(post(":generateToken?api-version=2024-12-01&userId=ann&" + query)).get("token");
        return "ws://" + gateway.address() + "/client/hubs/chat?access_token=" + token.asText();
    }

    private String post(String path) throws Exception {
        var url = gateway.endpoint() + "/api/hubs/chat/" + path;
        var expiry = Date.from(Instant.now().plusSeconds(3600));
        var claims = new JWTClaimsSet.Builder().audience(url).expirationTime(expiry).build();
        var token = new SignedJWT(new JWSHeader(JWSAlgorithm.HS256), claims);
        token.sign(new MACSigner(Gateway.ACCESS_KEY));
        var request = HttpRequest.newBuilder(URI.create(url))
                .header("authorization", "Bearer " + token.serialize())
                .POST(HttpRequest.BodyPublishers.noBody());
        var response = HTTP.send(request.build(), HttpResponse.BodyHandlers.ofString());
        assertTrue(response.statusCode() < 300, response.body());
        return response.body();
    }
}
