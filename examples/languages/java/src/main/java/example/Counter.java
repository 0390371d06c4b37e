package example;

import dev.restate.sdk.ObjectContext;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.VirtualObject;
import dev.restate.sdk.common.StateKey;

/** Each key has durable state, and its calls run one at a time. */
@VirtualObject
public class Counter {
  private static final StateKey<Integer> VALUE = StateKey.of("value", Integer.class);

  @Handler
  public int add(ObjectContext ctx, int amount) {
    int value = ctx.get(VALUE).orElse(0) + amount;
    ctx.set(VALUE, value);
    return value;
  }
}
