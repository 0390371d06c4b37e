// A service and a virtual object. See docs/integrations/languages.md.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"time"

	restate "github.com/restatedev/sdk-go"
	"github.com/restatedev/sdk-go/server"
)

func greet(ctx restate.Context, name string) (string, error) {
	visits, err := restate.Object[int](ctx, "Counter", name, "add").Request(1)
	if err != nil {
		return "", err
	}
	if err := restate.Sleep(ctx, time.Second); err != nil { // The timer survives a crash.
		return "", err
	}
	// A step's result is recorded. Slow, random or remote work belongs in one.
	return restate.Run(ctx, func(restate.RunContext) (string, error) {
		return fmt.Sprintf("Hello %s, this is visit %d", name, visits), nil
	}, restate.WithName("compose"))
}

// Each key has durable state, and its calls run one at a time.
func add(ctx restate.ObjectContext, amount int) (int, error) {
	value, err := restate.Get[int](ctx, "value")
	if err != nil {
		return 0, err
	}
	restate.Set(ctx, "value", value+amount)
	return value + amount, nil
}

func main() {
	app := server.NewRestate().
		Bind(restate.NewService("Greeter").Handler("greet", restate.NewServiceHandler(greet))).
		Bind(restate.NewObject("Counter").Handler("add", restate.NewObjectHandler(add)))
	if key, isSet := os.LookupEnv("IDENTITY_KEY"); isSet {
		app = app.WithIdentityV1(key)
	}
	host, port := cmp.Or(os.Getenv("BIND_HOST"), "127.0.0.1"), cmp.Or(os.Getenv("PORT"), "9080")
	log.Fatal(app.Start(context.Background(), net.JoinHostPort(host, port)))
}
