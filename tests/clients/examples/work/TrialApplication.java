package com.example.shop;

import java.util.concurrent.CompletableFuture;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.task.ThreadPoolTaskSchedulerCustomizer;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;

/**
 * A Spring Boot application around the classes of the Java guide. It exits with 0 once the work is done
 * and its lock is released, and with 1 if the work or the release fails.
 *
 * <p>The guide warns that an acquire can fail, so the application tries again, as the next run of a
 * scheduled job would. A planned restart must not be the cause, so that error also ends it with 1.
 *
 * <p>The work runs on Spring Boot's only scheduler thread, and blocks it as any long job does.
 */
@SpringBootApplication
@EnableScheduling
public class TrialApplication {
    private static final CompletableFuture<Integer> exitCode = new CompletableFuture<>();
    private static boolean hasWorkStarted;
    private static boolean isWorkDone;

    private final ApplicationContext context;

    TrialApplication(ApplicationContext context) {
        this.context = context;
    }

    public static void main(String[] arguments) {
        SpringApplication.run(TrialApplication.class, arguments);
        System.exit(exitCode.join());
    }

    /** Replaces the placeholder in the guide's classes. */
    static void work(String token) {
        // The scheduler can start a job again before the JVM has exited.
        if (!hasWorkStarted) {
            hasWorkStarted = true;
            Work.run(token);
            isWorkDone = true;
        }
    }

    @Bean
    static ThreadPoolTaskSchedulerCustomizer exitAfterError() {
        return scheduler -> scheduler.setErrorHandler(error -> {
            var isFromStoppingNode = false;
            for (var cause = error; cause != null; cause = cause.getCause()) {
                // The report of a trial shows only the last lines, so a stack trace would hide the causes.
                System.err.println(cause);
                isFromStoppingNode |= cause.toString().contains("LOADING this node is shutting down");
            }
            if (hasWorkStarted || isFromStoppingNode) {
                exitCode.complete(1);
            }
        });
    }

    /** Calls the method that the properties name. ShedLock's job has a schedule, and needs no call. */
    @Scheduled(fixedDelay = 200)
    void callExample() throws ReflectiveOperationException {
        var className = context.getEnvironment().getProperty("trial.class");
        if (className != null && !exitCode.isDone()) {
            var type = Class.forName(className);
            type.getMethod(context.getEnvironment().getRequiredProperty("trial.method")).invoke(context.getBean(type));
        }
        if (isWorkDone) {
            exitCode.complete(0);
        }
    }
}
