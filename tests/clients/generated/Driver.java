import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.nio.charset.StandardCharsets;
import java.util.ArrayDeque;
import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.ApiResponse;
import org.openapitools.client.JSON;
import org.openapitools.client.api.DefaultApi;

/** The driver for the Java client of openapi-generator. every_operation.js describes its input and output. */
public class Driver {
    public static void main(String[] args) throws Exception {
        var client = new ApiClient().setBasePath(args[0]).setReadTimeout(0);
        var api = new DefaultApi(client);
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        var output = new PrintStream(System.out, true, StandardCharsets.UTF_8);
        for (var line = input.readLine(); line != null; line = input.readLine()) {
            var call = JsonParser.parseString(line).getAsJsonObject();
            client.setBearerToken(call.get("token").getAsString());
            output.println(answer(api, call));
        }
    }

    static JsonObject answer(DefaultApi api, JsonObject call) throws Exception {
        var method = method(call.get("operation").getAsString() + "WithHttpInfo");
        var answer = new JsonObject();
        try {
            var response = (ApiResponse<?>) method.invoke(api, arguments(method, call));
            answer.addProperty("status", response.getStatusCode());
            answer.add("body", JSON.getGson().toJsonTree(response.getData()));
        } catch (InvocationTargetException thrown) {
            if (thrown.getCause() instanceof ApiException refusal) {
                answer.addProperty("status", refusal.getCode());
            }
            answer.addProperty("error", thrown.getCause().toString());
        }
        return answer;
    }

    static Method method(String name) throws NoSuchMethodException {
        for (var method : DefaultApi.class.getMethods()) {
            if (method.getName().equals(name)) {
                return method;
            }
        }
        throw new NoSuchMethodException(name);
    }

    /** The required parameters come first, and the optional ones stay null. Gson builds a body with its constructor, as a caller does. */
    static Object[] arguments(Method method, JsonObject call) {
        var required = new ArrayDeque<JsonElement>(call.getAsJsonArray("path").asList());
        required.addAll(call.getAsJsonObject("query").asMap().values());
        if (call.has("body")) {
            required.add(call.get("body"));
        }
        var types = method.getParameterTypes();
        var arguments = new Object[types.length];
        for (int index = 0; index < types.length; index++) {
            arguments[index] = JSON.getGson().fromJson(required.poll(), types[index]);
        }
        return arguments;
    }
}
