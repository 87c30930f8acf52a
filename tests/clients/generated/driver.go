// The part that the drivers for Go clients share. every_operation.js describes their input and output.
package main

import (
	"encoding/json"
	"os"
	"reflect"
	"strings"
)

type call struct {
	Operation  string
	Token      string
	Path       []json.RawMessage
	Query      map[string]json.RawMessage
	Parameters json.RawMessage
	Body       json.RawMessage
}

type answer struct {
	Status int    `json:"status"`
	Body   any    `json:"body"`
	Error  string `json:"error,omitempty"`
}

func main() {
	input := json.NewDecoder(os.Stdin)
	output := json.NewEncoder(os.Stdout)
	for input.More() {
		var next call
		must(input.Decode(&next))
		must(output.Encode(perform(os.Args[1], next)))
	}
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

// exported turns a name of the description into that of Go, such as sendToAll into SendToAll.
func exported(name string) string {
	return strings.ToUpper(name[:1]) + name[1:]
}

// argument decodes JSON into the type of one of a method's parameters.
func argument(method reflect.Value, index int, text []byte) reflect.Value {
	pointer := reflect.New(method.Type().In(index))
	must(json.Unmarshal(text, pointer.Interface()))
	return pointer.Elem()
}
