package example;

import dev.restate.sdk.auth.signing.RestateRequestIdentityVerifier;
import dev.restate.sdk.endpoint.Endpoint;
import dev.restate.sdk.http.vertx.RestateHttpServer;

/** Serves the handlers. See docs/integrations/languages.md. */
public class App {
  public static void main(String[] arguments) {
    serve(Endpoint.bind(new Greeter()).bind(new Counter()));
  }

  static void serve(Endpoint.Builder endpoint) {
    String key = System.getenv("IDENTITY_KEY");
    if (key != null) {
      endpoint.withRequestIdentityVerifier(RestateRequestIdentityVerifier.fromKey(key));
    }
    String host = System.getenv().getOrDefault("BIND_HOST", "127.0.0.1");
    int port = Integer.parseInt(System.getenv().getOrDefault("PORT", "9080"));
    RestateHttpServer.fromEndpoint(endpoint)
        .listen(port, host)
        .onSuccess(server -> System.out.println("listening on " + host + ":" + port))
        .onFailure(error -> {
          error.printStackTrace();
          System.exit(1);
        });
  }
}
