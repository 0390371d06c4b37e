package example;

import dev.restate.sdk.Context;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Service;
import java.time.Duration;

@Service
public class Greeter {
  @Handler
  public String greet(Context ctx, String name) {
    int visits = CounterClient.fromContext(ctx, name).add(1).await();
    ctx.sleep(Duration.ofSeconds(1)); // The timer survives a crash.
    // A step's result is recorded. Slow, random or remote work belongs in one.
    return ctx.run("compose", String.class, () -> "Hello " + name + ", this is visit " + visits);
  }
}
