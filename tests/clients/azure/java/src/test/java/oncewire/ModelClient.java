package oncewire;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.junit.jupiter.api.Assertions.assertNull;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import io.netty.bootstrap.Bootstrap;
import io.netty.channel.Channel;
import io.netty.channel.ChannelHandlerContext;
import io.netty.channel.ChannelInitializer;
import io.netty.channel.EventLoop;
import io.netty.channel.SimpleChannelInboundHandler;
import io.netty.channel.nio.NioEventLoopGroup;
import io.netty.channel.socket.nio.NioSocketChannel;
import io.netty.handler.codec.http.HttpClientCodec;
import io.netty.handler.codec.http.HttpObjectAggregator;
import io.netty.handler.codec.http.websocketx.CloseWebSocketFrame;
import io.netty.handler.codec.http.websocketx.CorruptedWebSocketFrameException;
import io.netty.handler.codec.http.websocketx.TextWebSocketFrame;
import io.netty.handler.codec.http.websocketx.WebSocketClientHandshakeException;
import io.netty.handler.codec.http.websocketx.WebSocketClientProtocolConfig;
import io.netty.handler.codec.http.websocketx.WebSocketClientProtocolHandler;
import io.netty.handler.codec.http.websocketx.WebSocketFrame;
import io.netty.handler.codec.http.websocketx.WebSocketFrameAggregator;
import io.netty.handler.ssl.SslContext;
import io.netty.util.concurrent.DefaultThreadFactory;
import java.net.URI;
import java.net.URLEncoder;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;

/**
 * A reliable client with the habits of the official Java client SDK, whose package these tests do not have:
 *
 * <ul>
 *   <li>It runs on Netty, refuses frames above 65,536 bytes, and joins fragments.
 *   <li>Ack ids count from 0, and a retry keeps its id.
 *   <li>It acknowledges messages every 5 s. The timer starts again with each socket.
 *   <li>It joins its groups again after a recovery.
 *   <li>It tries to recover after close code 4001, and asks for a URL for a new session after 1008.
 * </ul>
 *
 * Unlike the SDK it recovers and retries without long pauses, and a test fails at a second session unless it has
 * called {@link #reconnectWith}. All its state belongs to one thread.
 */
final class ModelClient implements AutoCloseable {
    private static final int FRAME_BYTES_MAX = 65_536;
    private static final int MESSAGE_BYTES_MAX = 4 << 20;
    private static final int SEQUENCE_ACK_MS = 5_000;
    private static final int RECOVERY_PAUSE_MS = 100;
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final EventLoop THREAD = new NioEventLoopGroup(1, new DefaultThreadFactory("client", true)).next();

    volatile String connectionId;
    volatile int sockets;
    /** The number of requests that were answered with {@code Duplicate}. */
    volatile int duplicates;
    /** The number of handshakes that were answered with 401. */
    volatile int refusals;

    final List<Integer> closeCodes = new CopyOnWriteArrayList<>();

    private final SslContext trust;
    private final List<String> groups = new ArrayList<>();
    private final List<String> messages = new ArrayList<>();
    private final Map<Long, ObjectNode> unanswered = new TreeMap<>();
    private URI url;
    private Callable<String> urls;
    private Channel socket;
    private long nextAckId;
    private long sequenceId;
    private boolean isOver;
    private String disconnected;
    private volatile String failure;

    /** Connects. {@code trust} is null for plain http. */
    ModelClient(String url, SslContext trust) throws Exception {
        this.url = URI.create(url);
        this.trust = trust;
        THREAD.execute(this::dial);
        until("the connected message", () -> connectionId != null);
    }

    /** Lets it open new sessions. Each attempt takes a URL from {@code urls}. */
    void reconnectWith(Callable<String> urls) throws Exception {
        THREAD.submit(() -> this.urls = urls).get();
    }

    /** Joins a group and waits for the ack. */
    void join(String group) throws Exception {
        THREAD.execute(() -> {
            groups.add(group);
            request(frame("joinGroup").put("group", group));
        });
        awaitAcks();
    }

    /** Publishes without waiting. */
    void publish(String group, List<String> texts) {
        THREAD.execute(() -> {
            for (var text : texts) request(frame("sendToGroup").put("group", group).put("dataType", "text").put("data", text));
        });
    }

    void awaitAcks() throws Exception {
        until("all acks", unanswered::isEmpty);
    }

    /** Waits for so many messages and takes them. Data that is not text has its type in front. */
    List<String> take(int count) throws Exception {
        until(count + " messages", () -> messages.size() >= count);
        return THREAD.submit(() -> {
            var taken = List.copyOf(messages.subList(0, count));
            messages.subList(0, count).clear();
            return taken;
        }).get();
    }

    /** The number of messages that have not been taken. */
    int waiting() throws Exception {
        return THREAD.submit(messages::size).get();
    }

    /** Waits until the application has closed the connection, and returns what the client was told. */
    String awaitDisconnected() throws Exception {
        until("the disconnected message", () -> isOver && disconnected != null);
        return disconnected;
    }

    @Override
    public void close() throws Exception {
        THREAD.submit(() -> {
            isOver = true;
            socket.close();
        }).get();
    }

    private void until(String what, Callable<Boolean> condition) throws Exception {
        Waiting.until(what, () -> {
            boolean isReached = THREAD.submit(condition).get();
            assertNull(failure, "while waiting for " + what);
            return isReached;
        });
    }

    private void dial() {
        if (isOver) return;
        var settings = WebSocketClientProtocolConfig.newBuilder()
                .webSocketUri(url)
                .subprotocol("json.reliable.webpubsub.azure.v1")
                .maxFramePayloadLength(FRAME_BYTES_MAX)
                .handshakeTimeoutMillis(Waiting.PATIENCE_MS)
                .handleCloseFrames(false)
                .sendCloseFrame(null)
                .build();
        var pipeline = new ChannelInitializer<Channel>() {
            @Override
            protected void initChannel(Channel channel) {
                if (trust != null) channel.pipeline().addLast(trust.newHandler(channel.alloc(), url.getHost(), url.getPort()));
                channel.pipeline()
                        .addLast(new HttpClientCodec(), new HttpObjectAggregator(8192), new WebSocketClientProtocolHandler(settings))
                        .addLast(new WebSocketFrameAggregator(MESSAGE_BYTES_MAX), new Frames());
            }
        };
        var bootstrap = new Bootstrap().group(THREAD).channel(NioSocketChannel.class).handler(pipeline);
        var closed = bootstrap.connect(url.getHost(), url.getPort()).channel().closeFuture();
        closed.addListener(ignored -> THREAD.schedule(this::dial, RECOVERY_PAUSE_MS, MILLISECONDS));
    }

    private void onClose(CloseWebSocketFrame close) throws Exception {
        int code = close.statusCode();
        closeCodes.add(code);
        if (code == 1000) isOver = true;
        else if (code == 1008 && urls != null) startOver();
        else if (code != 1001 && code != 4001) failure = "closed with " + code + " " + close.reasonText();
    }

    private void startOver() throws Exception {
        url = URI.create(urls.call());
        connectionId = null;
        sequenceId = 0;
    }

    private void onConnected(JsonNode message) {
        var id = message.get("connectionId").asText();
        if (connectionId != null && !connectionId.equals(id)) failure = "the connection id changed";
        var token = URLEncoder.encode(message.get("reconnectionToken").asText(), UTF_8);
        url = url.resolve(url.getRawPath() + "?awps_connection_id=" + id + "&awps_reconnection_token=" + token);
        connectionId = id;
    }

    /** A recovery brings no {@code connected} message, so the handshake is the signal. */
    private void onOpen(Channel channel) {
        socket = channel;
        sockets++;
        var timer = THREAD.scheduleWithFixedDelay(this::acknowledge, SEQUENCE_ACK_MS, SEQUENCE_ACK_MS, MILLISECONDS);
        channel.closeFuture().addListener(ignored -> timer.cancel(false));
        List.copyOf(unanswered.values()).forEach(this::write);
        for (var group : groups) request(frame("joinGroup").put("group", group));
    }

    private void onAck(JsonNode ack) {
        unanswered.remove(ack.get("ackId").asLong());
        if (ack.at("/error/name").asText().equals("Duplicate")) duplicates++;
        else if (!ack.get("success").asBoolean()) failure = ack.toString();
    }

    private void onMessage(JsonNode message) {
        if (message.get("sequenceId").asLong() <= sequenceId) return;
        sequenceId = message.get("sequenceId").asLong();
        var type = message.get("dataType").asText();
        messages.add(type.equals("text") ? message.get("data").asText() : type + " " + message.get("data"));
    }

    private void acknowledge() {
        if (sequenceId > 0) write(frame("sequenceAck").put("sequenceId", sequenceId));
    }

    private void request(ObjectNode request) {
        long ackId = nextAckId++;
        unanswered.put(ackId, request.put("ackId", ackId));
        write(request);
    }

    private void write(ObjectNode frame) {
        if (socket.isActive()) socket.writeAndFlush(new TextWebSocketFrame(frame.toString()));
    }

    private static boolean isUnauthorized(WebSocketClientHandshakeException refused) {
        return refused.response() != null && refused.response().status().code() == 401;
    }

    private static ObjectNode frame(String type) {
        return JSON.createObjectNode().put("type", type);
    }

    private final class Frames extends SimpleChannelInboundHandler<WebSocketFrame> {
        @Override
        public void userEventTriggered(ChannelHandlerContext context, Object event) {
            if (event == WebSocketClientProtocolHandler.ClientHandshakeStateEvent.HANDSHAKE_COMPLETE) onOpen(context.channel());
        }

        @Override
        protected void channelRead0(ChannelHandlerContext context, WebSocketFrame frame) throws Exception {
            if (frame instanceof CloseWebSocketFrame close) {
                onClose(close);
                context.close();
                return;
            }
            var message = JSON.readTree(((TextWebSocketFrame) frame).text());
            switch (message.path("event").asText(message.get("type").asText())) {
                case "connected" -> onConnected(message);
                case "disconnected" -> disconnected = message.get("message").asText();
                case "ack" -> onAck(message);
                case "message" -> onMessage(message);
                default -> failure = "an unknown message: " + message;
            }
        }

        @Override
        public void exceptionCaught(ChannelHandlerContext context, Throwable cause) throws Exception {
            if (cause instanceof CorruptedWebSocketFrameException) failure = cause.toString();
            if (cause instanceof WebSocketClientHandshakeException refused && isUnauthorized(refused)) {
                refusals++;
                if (urls != null) startOver();
            }
            context.close();
        }
    }
}
