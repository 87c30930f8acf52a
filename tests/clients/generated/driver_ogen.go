package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"reflect"

	"driver/api"
)

// exchange gives the client its token, and keeps the response's status, which the client turns into a type.
type exchange struct {
	token  string
	status int
}

func (e *exchange) Token(context.Context, api.OperationName) (api.Token, error) {
	return api.Token{Token: e.token}, nil
}

func (e *exchange) Do(request *http.Request) (*http.Response, error) {
	response, err := http.DefaultClient.Do(request)
	if err == nil {
		e.status = response.StatusCode
	}
	return response, err
}

// perform calls a method of ogen's client. It may take a body, and then a struct with all parameters.
func perform(endpoint string, c call) answer {
	e := &exchange{token: c.Token}
	client, err := api.NewClient(endpoint, e, api.WithClient(e))
	must(err)
	method := reflect.ValueOf(client).MethodByName(exported(c.Operation))

	arguments := []reflect.Value{reflect.ValueOf(context.Background())}
	if c.Body != nil {
		arguments = append(arguments, body(method, c))
	}
	if len(arguments) < method.Type().NumIn() {
		arguments = append(arguments, argument(method, len(arguments), c.Parameters))
	}

	results := method.Call(arguments)
	if !results[1].IsNil() {
		return answer{Error: fmt.Sprint(results[1])}
	}
	decoded := results[0].Elem()
	if wrapped := decoded.Elem().FieldByName("Response"); wrapped.IsValid() { // A response with headers.
		decoded = wrapped.Addr()
	}
	if _, isBody := decoded.Interface().(json.Marshaler); !isBody {
		return answer{Status: e.status}
	}
	return answer{Status: e.status, Body: decoded.Interface()}
}

// body returns the argument for the body. Each send has a type of its own for each content type.
func body(method reflect.Value, c call) reflect.Value {
	switch c.Operation {
	case "sendToAll":
		return reflect.ValueOf(new(api.SendToAllReqApplicationJSON(c.Body)))
	case "sendToGroup":
		return reflect.ValueOf(new(api.SendToGroupReqApplicationJSON(c.Body)))
	case "sendToUser":
		return reflect.ValueOf(new(api.SendToUserReqApplicationJSON(c.Body)))
	case "sendToConnection":
		return reflect.ValueOf(new(api.SendToConnectionReqApplicationJSON(c.Body)))
	}
	return argument(method, 1, c.Body)
}
