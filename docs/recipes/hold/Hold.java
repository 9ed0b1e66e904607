import java.net.*;
import java.util.Scanner;

/**
 * Holds a lock with a connection while `work` runs. Set NODE to the URL of a node.
 *
 * <p>If the lock is lost, the JVM halts. That stops only the work inside this process, so do not
 * start child processes in `work`: run external commands under `oarlock run` instead.
 */
public class Hold {
    static final String PATH = "/v1/hold/reports/daily?owner=java&wait_ms=300000&grace_ms=30000";
    // Half of grace_ms, so that the work stops before another client can get the lock.
    static final int SILENCE_MAX_MS = 15_000;

    static volatile boolean isWorking = true;

    public static void main(String[] args) throws Exception {
        var lines = new Scanner(open("GET", PATH).getInputStream(), "UTF-8");
        var line = "";
        while (!line.equals("granted")) {
            if (!lines.hasNextLine()) throw new IllegalStateException("no lock: " + line);
            line = lines.nextLine();
        }
        var token = Long.parseLong(lines.nextLine().split(" ")[1]);
        var lease = lines.nextLine().split(" ")[1];

        var watcher = new Thread(() -> haltWhenLost(lines));
        watcher.setDaemon(true);
        watcher.start();
        try {
            work(token);
        } finally {
            isWorking = false;
            release(lease);
        }
    }

    static void work(long token) throws Exception {
        System.out.println("writing the report with fencing token " + token);
    }

    /** The stream ends, or stays silent, if the node no longer renews the lock. */
    static void haltWhenLost(Scanner lines) {
        var lastLine = "";
        while (lines.hasNextLine()) lastLine = lines.nextLine();
        if (!isWorking) return;

        System.err.println("the lock is lost: " + lastLine);
        // System.exit would let the work continue while shutdown hooks run.
        Runtime.getRuntime().halt(1);
    }

    static void release(String lease) throws Exception {
        // An exception of getInputStream would contain the lease ID, which is a secret.
        var status = open("DELETE", "/v1/leases/" + lease).getResponseCode();
        if (status != 200) throw new IllegalStateException("the release failed with status " + status);
    }

    static HttpURLConnection open(String method, String path) throws Exception {
        var request = (HttpURLConnection) URI.create(System.getenv("NODE") + path).toURL().openConnection();
        request.setRequestMethod(method);
        request.setRequestProperty("Accept", "text/plain");
        request.setConnectTimeout(SILENCE_MAX_MS);
        request.setReadTimeout(SILENCE_MAX_MS);
        return request;
    }
}
