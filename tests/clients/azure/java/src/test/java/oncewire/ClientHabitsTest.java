package oncewire;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertIterableEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.util.List;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;

/** Tests the delivery guarantee with default settings and a client that behaves like the Java client SDK. */
@ExtendWith(GatewayLog.Printer.class)
class ClientHabitsTest {
    @TempDir
    Path folder;

    @Test
    void messagesAroundAndAboveNettysFrameLimitArriveOverOneSocket() throws Exception {
        try (var gateway = new Gateway(folder, "http");
                var client = gateway.connect(gateway.endpoint())) {
            client.join("g");
            // The last one has characters that lie across two frames.
            var texts = List.of("x".repeat(65_000), "x".repeat(65_536), "x".repeat(66_000), "€".repeat(300_000));
            client.publish("g", texts);
            assertTrue(texts.equals(client.take(texts.size())), "the texts arrive unchanged");
            assertEquals(1, client.sockets);
        }
    }

    @Test
    void anAckEveryFiveSecondsIsEnoughFor2500MessagesASecond() throws Exception {
        try (var gateway = new Gateway(folder, "http");
                var publisher = gateway.connect(gateway.endpoint());
                var subscriber = gateway.connect(gateway.endpoint())) {
            subscriber.join("g");
            // More than an outbox holds. A slow machine lowers the rate, because batches do not catch up.
            for (int sent = 0; sent < 35_000; sent += 500) {
                long next = System.nanoTime() + 200_000_000;
                publisher.publish("g", numbers(sent, 500));
                assertIterableEquals(numbers(sent, 500), subscriber.take(500));
                Thread.sleep(Math.max(0, (next - System.nanoTime()) / 1_000_000));
            }
            assertEquals(1, subscriber.sockets);
        }
    }

    @Test
    void cutsBeforeTheFirstSequenceAckLoseNothingAndRepeatNothing() throws Exception {
        try (var gateway = new Gateway(folder, "http");
                var proxy = new Proxy(gateway)) {
            for (int connection = 1; connection <= 4; connection++) proxy.cut(connection, connection * 10_007);
            try (var client = gateway.connect(proxy.endpoint)) {
                client.join("g");
                client.publish("g", numbers(0, 2_000));
                client.awaitAcks();
                client.publish("g", numbers(2_000, 1));
                assertIterableEquals(numbers(0, 2_001), client.take(2_001));
                assertTrue(client.sockets > 1, "the client recovered");
                assertTrue(client.duplicates > 0, "some acks were lost, and their requests came again");
            }
        }
    }

    @Test
    void aSessionGoesOnOverKillsAndAnOrderlyRestart() throws Exception {
        try (var gateway = new Gateway(folder, "http");
                var publisher = gateway.connect(gateway.endpoint());
                var subscriber = gateway.connect(gateway.endpoint())) {
            subscriber.join("g");
            for (int round = 0; round < 3; round++) {
                int first = round * 1_000;
                publisher.publish("g", numbers(first, 1_000));
                assertIterableEquals(numbers(first, 1), subscriber.take(1));
                if (round == 1) gateway.stop();
                else gateway.kill();
                gateway.start();
                assertIterableEquals(numbers(first + 1, 999), subscriber.take(999));
                publisher.awaitAcks();
            }
            publisher.publish("g", List.of("last"));
            assertEquals(List.of("last"), subscriber.take(1));
        }
    }

    private static List<String> numbers(int first, int count) {
        return IntStream.range(first, first + count).mapToObj(String::valueOf).toList();
    }
}
