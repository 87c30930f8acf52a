package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"reflect"

	"worker/api"
)

// perform calls a method of oapi-codegen's client. After the path parameters, it may take a struct with the others, and a body.
func perform(endpoint string, c call) answer {
	authorize := func(_ context.Context, request *http.Request) error {
		request.Header.Set("Authorization", "Bearer "+c.Token)
		return nil
	}
	client, err := api.NewClientWithResponses(endpoint, api.WithRequestEditorFn(authorize))
	must(err)
	method := reflect.ValueOf(client).MethodByName(exported(c.Operation) + "WithResponse")

	query, err := json.Marshal(c.Query)
	must(err)
	values := append(c.Path, query, c.Body)
	arguments := []reflect.Value{reflect.ValueOf(context.Background())}
	for index := 1; index < method.Type().NumIn()-1; index++ {
		arguments = append(arguments, argument(method, index, values[index-1]))
	}

	results := method.Call(arguments)
	if !results[1].IsNil() {
		return answer{Error: fmt.Sprint(results[1])}
	}
	response := results[0].Elem()
	status := response.FieldByName("HTTPResponse").Interface().(*http.Response).StatusCode
	decoded := response.FieldByName(fmt.Sprint("JSON", status))
	if !decoded.IsValid() {
		return answer{Status: status}
	}
	return answer{Status: status, Body: decoded.Interface()}
}
