import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;

/** The work of an example in Java. README.md in the parent directory describes it. */
public class Work {
    /** Works until the trial ends the work. The token is "-" if the example has none. */
    public static void run(String token) {
        try {
            while (step(token)) {}
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    private static boolean step(String token) throws IOException, InterruptedException {
        append("step", token);
        Thread.sleep(200);

        var order = Files.readString(Path.of(System.getenv("TRIAL_ORDER")));
        if (order.equals("fail")) {
            append("failed", token);
            throw new IllegalStateException("the work failed");
        }
        if (order.equals("finish")) {
            append("done", token);
            return false;
        }
        return true;
    }

    private static void append(String event, String token) throws IOException {
        var line = System.getenv("TRIAL_COPY") + " " + event + " " + token + "\n";
        Files.writeString(Path.of(System.getenv("TRIAL_JOURNAL")), line, StandardOpenOption.APPEND);
    }
}
