package example;

import dev.restate.admin.api.*;
import dev.restate.admin.client.ApiClient;
import dev.restate.admin.model.*;
import dev.restate.client.Client;
import dev.restate.client.IngressException;
import dev.restate.common.Request;
import dev.restate.common.RequestBuilder;
import dev.restate.common.Target;
import dev.restate.sdk.*;
import dev.restate.sdk.annotation.*;
import dev.restate.sdk.common.*;
import dev.restate.sdk.endpoint.Endpoint;
import dev.restate.serde.TypeTag;
import java.io.IOException;
import java.nio.file.*;
import java.time.Duration;

/** The handlers and the client that apps.py describes. */
public class Scenarios {
  static void note(String line) throws IOException {
    Files.writeString(Path.of("ledger"), line + "\n", StandardOpenOption.APPEND);
  }

  static RequestBuilder<String, String> text(Target target, String value) {
    return Request.of(target, TypeTag.of(String.class), TypeTag.of(String.class), value);
  }

  static RequestBuilder<Integer, Integer> deposit(String key, int amount) {
    var number = TypeTag.of(Integer.class);
    return Request.of(Target.virtualObject("Account", key, "add"), number, number, amount);
  }

  static String descend(int depth) {
    return depth == 0 ? explode() : descend(depth - 1);
  }

  static String explode() {
    throw new IllegalStateException("out of stock");
  }

  public record Item(String name, int cents) {}

  @Service
  @Name("Shop")
  public static class Shop {
    @Handler
    public String pay(Context ctx, String name) {
      String token = ctx.run("reserve", String.class, () -> {
        String drawn = Long.toString(System.nanoTime());
        note(name + " reserve " + drawn);
        return drawn;
      });
      ctx.sleep(Duration.ofMillis(50));
      ctx.call(deposit(name, 1)).await();
      ctx.run("charge", () -> note(name + " charge " + token));
      return token;
    }

    @Handler
    public void hold(Context ctx, String name) {
      ctx.run("hold", () -> {
        note(name + " hold");
        while (!Files.exists(Path.of(name))) {
          Thread.sleep(50);
        }
      });
    }

    @Handler
    public String read(Context ctx, String name) {
      ctx.run("open", () -> note(name + " open"));
      return ctx.run("read", String.class, () -> {
        note(name + " read");
        return Files.readString(Path.of(name));
      });
    }

    @Handler
    public String ask(Context ctx, String name) {
      var answer = ctx.awakeable(String.class);
      try {
        ctx.run("ask", () -> note(name + " " + answer.id()));
        return answer.await();
      } catch (TerminalException error) {
        ctx.run("undo", () -> note(name + " undo"));
        throw error;
      }
    }

    @Handler
    public void nap(Context ctx, int milliseconds) {
      ctx.sleep(Duration.ofMillis(milliseconds));
    }

    @Handler
    public String relay(Context ctx, String value) {
      return ctx.call(text(Target.service("python", "shout"), value)).await();
    }

    @Handler
    public String crash(Context ctx) {
      return descend(150);
    }

    @Handler
    public int price(Context ctx, Item item) {
      return item.cents();
    }
  }

  @VirtualObject
  @Name("Account")
  public static class Account {
    static final StateKey<Integer> BALANCE = StateKey.of("balance", Integer.class);

    @Handler
    public int add(ObjectContext ctx, int amount) {
      int balance = ctx.get(BALANCE).orElse(0) + amount;
      if (balance < 0) {
        throw new TerminalException(402, "overdrawn");
      }
      ctx.set(BALANCE, balance);
      return balance;
    }

    @Shared
    public int balance(SharedObjectContext ctx) {
      return ctx.get(BALANCE).orElse(0);
    }

    @Handler
    public void close(ObjectContext ctx) {
      ctx.clearAll();
    }
  }

  @Workflow
  @Name("Review")
  public static class Review {
    static final DurablePromiseKey<String> VERDICT = DurablePromiseKey.of("verdict", String.class);

    @Workflow
    public String run(WorkflowContext ctx, String title) {
      return title + " " + ctx.promise(VERDICT).future().await();
    }

    @Shared
    public String decide(SharedWorkflowContext ctx, String verdict) {
      ctx.promiseHandle(VERDICT).resolve(verdict);
      return verdict;
    }
  }

  static void useClient(String url, String key) {
    var client = Client.connect(url);
    for (int i = 0; i < 2; i++) {
      System.out.println(client.call(deposit(key, 2).idempotencyKey("first")).response());
    }
    var sent = client.send(deposit(key, 3).idempotencyKey("second"), Duration.ofMillis(1500));
    System.out.println(sent.attach().response());
    try {
      client.call(deposit(key, -9));
    } catch (IngressException error) {
      System.out.println(error.getStatusCode());
    }
    client.send(text(Target.workflow("Review", key, "run"), "draft"));
    var review = client.workflowHandle("Review", key, String.class);
    System.out.println(!review.getOutput().response().isReady());
    client.call(text(Target.workflow("Review", key, "decide"), "approved"));
    System.out.println(review.attach().response());
  }

  static void useAdminClient(String url, String app, String invocation) throws Exception {
    var client = new ApiClient();
    client.updateBaseUri(url);
    var deployments = new DeploymentApi(client);
    var request = new RegisterDeploymentRequest(new RegisterDeploymentRequestAnyOf().uri(app));
    var registered = deployments.createDeployment(request);
    System.out.println(registered.getServices().size());
    deployments.getDeployment(registered.getId());
    System.out.println(deployments.listDeployments().getDeployments().size());
    System.out.println(new ServiceApi(client).getService("Account").getHandlers().size());
    new InvocationApi(client).deleteInvocation(invocation, DeletionMode.CANCEL);
  }

  public static void main(String[] arguments) throws Exception {
    if (arguments.length == 0) {
      App.serve(Endpoint.bind(new Shop()).bind(new Account()).bind(new Review()));
    } else if (arguments[0].equals("client")) {
      useClient(arguments[1], arguments[2]);
    } else {
      useAdminClient(arguments[1], arguments[2], arguments[3]);
    }
  }
}
