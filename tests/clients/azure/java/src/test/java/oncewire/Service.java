package oncewire;

import com.azure.core.http.rest.Response;
import com.azure.messaging.webpubsub.WebPubSubServiceClientBuilder;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Stream;
import reactor.core.publisher.Mono;

/**
 * The sync or the async client of the service SDK. They have the same methods but no common interface, so methods are called
 * by name. That also shows which ones no test has called.
 */
final class Service {
    final List<Method> neverCalled;
    private final List<Method> methods;
    private final Object client;

    Service(WebPubSubServiceClientBuilder builder, String kind) {
        client = kind.equals("async") ? builder.buildAsyncClient() : builder.buildClient();
        methods = Stream.of(client.getClass().getMethods()).filter(one -> one.getDeclaringClass() != Object.class).toList();
        neverCalled = new ArrayList<>(methods);
    }

    /** Calls a method and waits for its result. */
    Object call(String name, Object... arguments) throws Exception {
        var method = methods.stream()
                .filter(one -> one.getName().equals(name) && one.getParameterCount() == arguments.length)
                .findFirst()
                .orElseThrow(() -> new NoSuchMethodException(name));
        neverCalled.remove(method);
        try {
            var result = method.invoke(client, arguments);
            return result instanceof Mono<?> later ? later.block() : result;
        } catch (InvocationTargetException wrapped) {
            throw wrapped.getCause() instanceof Exception cause ? cause : wrapped;
        }
    }

    /** Calls the {@code WithResponse} form of a method. */
    Response<?> request(String name, Object... arguments) throws Exception {
        return (Response<?>) call(name + "WithResponse", arguments);
    }

    /** The same for a method that answers yes or no. */
    boolean ask(String name, Object... arguments) throws Exception {
        return (Boolean) request(name, arguments).getValue();
    }
}
