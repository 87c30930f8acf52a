package main

import (
	"context"
	"fmt"
	"net/http"
	"reflect"

	api "github.com/GIT_USER_ID/GIT_REPO_ID"
)

// perform calls a method of openapi-generator's Go client. It takes the path parameters, and returns a builder for the rest.
func perform(endpoint string, c call) answer {
	configuration := api.NewConfiguration()
	configuration.Servers = api.ServerConfigurations{{URL: endpoint}}
	method := reflect.ValueOf(api.NewAPIClient(configuration).DefaultAPI).MethodByName(exported(c.Operation))

	ctx := context.WithValue(context.Background(), api.ContextAccessToken, c.Token)
	arguments := []reflect.Value{reflect.ValueOf(ctx)}
	for _, value := range c.Path {
		arguments = append(arguments, argument(method, len(arguments), value))
	}
	builder := method.Call(arguments)[0]
	for name, value := range c.Query {
		builder = set(builder.MethodByName(exported(name)), value)
	}
	if c.Body != nil {
		builder = set(bodySetter(builder), c.Body)
	}

	// The results are the decoded body if there is one, the response, and the error.
	results := builder.MethodByName("Execute").Call(nil)
	var result answer
	if len(results) == 3 {
		result.Body = results[0].Interface()
	}
	if response := results[len(results)-2].Interface().(*http.Response); response != nil {
		result.Status = response.StatusCode
	}
	if err := results[len(results)-1]; !err.IsNil() {
		result.Error = fmt.Sprint(err)
	}
	return result
}

func set(setter reflect.Value, value []byte) reflect.Value {
	return setter.Call([]reflect.Value{argument(setter, 0, value)})[0]
}

// bodySetter returns the method Body, or else the one that has the name of its parameter's type, such as Settlement.
func bodySetter(builder reflect.Value) reflect.Value {
	for index := range builder.NumMethod() {
		name := builder.Type().Method(index).Name
		setter := builder.Method(index)
		if setter.Type().NumIn() == 1 && (name == "Body" || name == setter.Type().In(0).Name()) {
			return setter
		}
	}
	panic("the operation takes no body")
}
