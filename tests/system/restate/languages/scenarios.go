// The handlers and the client that apps.py describes.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	restate "github.com/restatedev/sdk-go"
	"github.com/restatedev/sdk-go/ingress"
	"github.com/restatedev/sdk-go/server"
)

var nothing restate.Void

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func note(line string) {
	ledger := must(os.OpenFile("ledger", os.O_APPEND|os.O_WRONLY, 0))
	defer ledger.Close()
	must(ledger.WriteString(line + "\n"))
}

func noteInStep(ctx restate.Context, line string) error {
	return restate.RunVoid(ctx, func(restate.RunContext) error { note(line); return nil })
}

func pay(ctx restate.Context, name string) (string, error) {
	token, err := restate.Run(ctx, func(restate.RunContext) (string, error) {
		drawn := fmt.Sprint(time.Now().UnixNano())
		note(name + " reserve " + drawn)
		return drawn, nil
	})
	if err != nil {
		return "", err
	}
	if err := restate.Sleep(ctx, 50*time.Millisecond); err != nil {
		return "", err
	}
	if _, err := restate.Object[int](ctx, "Account", name, "add").Request(1); err != nil {
		return "", err
	}
	return token, noteInStep(ctx, name+" charge "+token)
}

func hold(ctx restate.Context, name string) (restate.Void, error) {
	return nothing, restate.RunVoid(ctx, func(restate.RunContext) error {
		note(name + " hold")
		for {
			if _, err := os.Stat(name); err == nil {
				return nil
			}
			time.Sleep(50 * time.Millisecond)
		}
	})
}

func read(ctx restate.Context, name string) (string, error) {
	if err := noteInStep(ctx, name+" open"); err != nil {
		return "", err
	}
	return restate.Run(ctx, func(restate.RunContext) (string, error) {
		note(name + " read")
		content, err := os.ReadFile(name)
		return string(content), err
	})
}

func ask(ctx restate.Context, name string) (value string, err error) {
	answer := restate.Awakeable[string](ctx)
	if err = noteInStep(ctx, name+" "+answer.Id()); err == nil {
		value, err = answer.Result()
	}
	if err != nil {
		if failed := noteInStep(ctx, name+" undo"); failed != nil {
			return "", failed
		}
	}
	return value, err
}

func nap(ctx restate.Context, milliseconds int) (restate.Void, error) {
	return nothing, restate.Sleep(ctx, time.Duration(milliseconds)*time.Millisecond)
}

func relay(ctx restate.Context, value string) (string, error) {
	return restate.Service[string](ctx, "python", "shout").Request(value)
}

func explode() string { panic("out of stock") }

func descend(depth int) string {
	if depth == 0 {
		return explode()
	}
	return descend(depth - 1)
}

func crash(restate.Context, restate.Void) (string, error) { return descend(150), nil }

func crashInStep(ctx restate.Context, _ restate.Void) (string, error) {
	return restate.Run(ctx, func(restate.RunContext) (string, error) { return descend(3), nil })
}

func add(ctx restate.ObjectContext, amount int) (int, error) {
	before, err := balance(ctx, nothing)
	if err != nil {
		return 0, err
	}
	if before+amount < 0 {
		return 0, restate.ToTerminalError(errors.New("overdrawn"), restate.WithErrorCode(402))
	}
	restate.Set(ctx, "balance", before+amount)
	return before + amount, nil
}

func balance(ctx restate.ObjectSharedContext, _ restate.Void) (int, error) {
	return restate.Get[int](ctx, "balance")
}

func closeAccount(ctx restate.ObjectContext, _ restate.Void) (restate.Void, error) {
	restate.ClearAll(ctx)
	return nothing, nil
}

func review(ctx restate.WorkflowContext, title string) (string, error) {
	verdict, err := restate.Promise[string](ctx, "verdict").Result()
	return title + " " + verdict, err
}

func decide(ctx restate.WorkflowSharedContext, verdict string) (string, error) {
	return verdict, restate.Promise[string](ctx, "verdict").Resolve(verdict)
}

func useClient(url, key string) {
	ctx, client := context.Background(), ingress.NewClient(url)
	deposit := ingress.Object[int, int](client, "Account", key, "add")
	for range 2 {
		fmt.Println(must(deposit.Request(ctx, 2, restate.WithIdempotencyKey("first"))))
	}
	sent := must(deposit.Send(ctx, 3, restate.WithIdempotencyKey("second"), restate.WithDelay(1500*time.Millisecond)))
	fmt.Println(must(sent.Attach(ctx)))
	var refusal ingress.Error
	if _, err := deposit.Request(ctx, -9); errors.As(err, &refusal) && refusal.IsInvocationError() {
		fmt.Println(refusal.Code())
	}
	must(ingress.Workflow[string, string](client, "Review", key, "run").Send(ctx, "draft"))
	handle := ingress.WorkflowHandle[string](client, "Review", key)
	var notReady *ingress.InvocationNotReadyError
	_, err := handle.Output(ctx)
	fmt.Println(errors.As(err, &notReady))
	must(ingress.Workflow[string, string](client, "Review", key, "decide").Request(ctx, "approved"))
	fmt.Println(must(handle.Attach(ctx)))
}

// lambdaAPI plays AWS: it passes each request's body to the function as its event.
func lambdaAPI(function server.LambdaHandlerFunc) http.HandlerFunc {
	return func(response http.ResponseWriter, request *http.Request) {
		var event server.LambdaRequest
		if err := json.NewDecoder(request.Body).Decode(&event); err != nil {
			log.Fatal(err)
		}
		must(response.Write(must(json.Marshal(must(function(request.Context(), event))))))
	}
}

func main() {
	app := server.NewRestate().
		Bind(restate.NewService("Shop").
			Handler("pay", restate.NewServiceHandler(pay)).
			Handler("hold", restate.NewServiceHandler(hold)).
			Handler("read", restate.NewServiceHandler(read)).
			Handler("ask", restate.NewServiceHandler(ask)).
			Handler("nap", restate.NewServiceHandler(nap)).
			Handler("relay", restate.NewServiceHandler(relay)).
			Handler("crashInStep", restate.NewServiceHandler(crashInStep)).
			Handler("crash", restate.NewServiceHandler(crash))).
		Bind(restate.NewObject("Account").
			Handler("add", restate.NewObjectHandler(add)).
			Handler("balance", restate.NewObjectSharedHandler(balance)).
			Handler("close", restate.NewObjectHandler(closeAccount))).
		Bind(restate.NewWorkflow("Review").
			Handler("run", restate.NewWorkflowHandler(review)).
			Handler("decide", restate.NewWorkflowSharedHandler(decide))).
		WithIdentityV1(os.Getenv("IDENTITY_KEY"))
	address := "127.0.0.1:" + os.Getenv("PORT")
	switch {
	case len(os.Args) == 1:
		log.Fatal(app.Start(context.Background(), address))
	case os.Args[1] == "client":
		useClient(os.Args[2], os.Args[3])
	default:
		log.Fatal(http.ListenAndServe(address, lambdaAPI(must(app.Bidirectional(false).LambdaHandler()))))
	}
}
