package oncewire;

import static com.azure.messaging.webpubsub.models.WebPubSubContentType.APPLICATION_JSON;
import static com.azure.messaging.webpubsub.models.WebPubSubContentType.TEXT_PLAIN;
import static com.azure.messaging.webpubsub.models.WebPubSubPermission.JOIN_LEAVE_GROUP;
import static com.azure.messaging.webpubsub.models.WebPubSubPermission.SEND_TO_GROUP;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.azure.core.credential.AzureKeyCredential;
import com.azure.core.http.HttpHeaderName;
import com.azure.core.http.rest.RequestOptions;
import com.azure.core.util.BinaryData;
import com.azure.messaging.webpubsub.models.GetClientAccessTokenOptions;
import com.azure.messaging.webpubsub.models.WebPubSubClientAccessToken;
import java.nio.file.Path;
import java.util.List;
import java.util.stream.Stream;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Tests every public method of the official service SDK by its effect on connected clients. */
@ExtendWith(GatewayLog.Printer.class)
class EveryMethodTest {
    private Gateway gateway;
    private Service service;

    @ParameterizedTest
    @CsvSource({"sync, connection string, http", "async, connection string, https", "sync, key, https", "async, key, http"})
    void everyMethodHasItsEffect(String kind, String credential, String scheme, @TempDir Path folder) throws Exception {
        try (var started = new Gateway(folder, scheme)) {
            gateway = started;
            var builder = gateway.service();
            if (credential.equals("key")) builder.endpoint(gateway.endpoint()).credential(new AzureKeyCredential(Gateway.ACCESS_KEY));
            else builder.connectionString(Gateway.connectionString(gateway.endpoint()));
            service = new Service(builder, kind);
            try (var ann = connect("ann", "red"); var bob = connect("bob", "blue")) {
                sends(ann, bob);
                memberships(ann.connectionId);
                permissions(ann.connectionId);
                closes(ann, bob);
            }
            assertEquals(List.of(), service.neverCalled);
        }
    }

    private void sends(ModelClient ann, ModelClient bob) throws Exception {
        assertEquals(sendInAllForms("sendToGroup", "red"), ann.take(3));
        assertEquals(sendInAllForms("sendToUser", "ann"), ann.take(3));
        assertEquals(sendInAllForms("sendToConnection", ann.connectionId), ann.take(3));
        for (var notBob : List.of(query("excluded", bob.connectionId), query("filter", "userId ne 'bob'"))) {
            service.request("sendToAll", BinaryData.fromString("psst"), TEXT_PLAIN, 4L, notBob);
            assertEquals(List.of("psst"), ann.take(1));
        }
        var toAll = sendInAllForms("sendToAll");
        assertEquals(toAll, ann.take(3));
        assertEquals(toAll, bob.take(3), "bob got nothing before");
    }

    /** Uses the three overloads of a send, and returns what has to arrive. */
    private List<String> sendInAllForms(String method, Object... target) throws Exception {
        service.call(method, after(target, method + " größer", TEXT_PLAIN));
        service.request(method, after(target, BinaryData.fromString("{\"a\":1}"), APPLICATION_JSON, 7L, none()));
        var asBytes = none().setHeader(HttpHeaderName.CONTENT_TYPE, "application/octet-stream");
        service.request(method, after(target, BinaryData.fromBytes(new byte[] {0, 1, -1}), asBytes));
        return List.of(method + " größer", "json {\"a\":1}", "binary \"AAH/\"");
    }

    private void memberships(String ann) throws Exception {
        service.request("addConnectionToGroup", "a", ann, none());
        assertGroups("a");
        service.request("addUserToGroup", "b", "bob", none());
        assertGroups("a", "b");
        service.request("removeConnectionFromGroup", "a", ann, none());
        assertGroups("b");
        service.request("removeUserFromGroup", "b", "bob", none());
        assertGroups();
        service.call("addConnectionsToGroups", List.of("a"), "userId eq 'ann'");
        service.call("addConnectionsToGroups", List.of("b"), "userId eq 'bob'");
        assertGroups("a", "b");
        service.request("removeConnectionFromAllGroups", ann, none());
        assertGroups("b");
        service.request("removeUserFromAllGroups", "bob", none());
        assertGroups();
    }

    private void assertGroups(String... withMembers) throws Exception {
        for (var group : List.of("a", "b")) {
            assertEquals(List.of(withMembers).contains(group), service.ask("groupExists", group, none()), group);
        }
    }

    private void permissions(String ann) throws Exception {
        for (var permission : List.of(SEND_TO_GROUP, JOIN_LEAVE_GROUP)) {
            service.request("grantPermission", permission, ann, query("targetName", "a"));
            assertTrue(service.ask("checkPermission", permission, ann, query("targetName", "a")));
            assertFalse(service.ask("checkPermission", permission, ann, query("targetName", "b")));
            service.request("revokePermission", permission, ann, query("targetName", "a"));
            assertFalse(service.ask("checkPermission", permission, ann, query("targetName", "a")));
        }
    }

    private void closes(ModelClient ann, ModelClient bob) throws Exception {
        try (var cy = connect("cy", "green"); var di = connect("di", "grey")) {
            assertCloses(ann, "closeConnection", ann.connectionId);
            assertTrue(service.ask("userExists", "bob", none()));
            assertCloses(bob, "closeUserConnections", "bob");
            assertFalse(service.ask("userExists", "bob", none()));
            assertCloses(cy, "closeGroupConnections", "green");
            assertCloses(di, "closeAllConnections");
        }
    }

    private void assertCloses(ModelClient client, String method, Object... target) throws Exception {
        assertTrue(service.ask("connectionExists", client.connectionId, none()), method);
        service.request(method, after(target, query("reason", method)));
        assertTrue(client.awaitDisconnected().contains(method), method);
        assertFalse(service.ask("connectionExists", client.connectionId, none()), method);
    }

    private ModelClient connect(String user, String group) throws Exception {
        var options = new GetClientAccessTokenOptions().setUserId(user).addGroup(group);
        var token = (WebPubSubClientAccessToken) service.call("getClientAccessToken", options);
        return new ModelClient(token.getUrl(), gateway.trust());
    }

    private static Object[] after(Object[] first, Object... rest) {
        return Stream.concat(Stream.of(first), Stream.of(rest)).toArray();
    }

    private static RequestOptions none() {
        return new RequestOptions();
    }

    private static RequestOptions query(String name, String value) {
        return none().addQueryParam(name, value);
    }
}
