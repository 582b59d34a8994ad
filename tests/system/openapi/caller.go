// Makes calls with the generated client for Go. test_generated_clients.py describes its lines.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"os"
	"reflect"
	"strings"

	kv "github.com/GIT_USER_ID/GIT_REPO_ID"
)

type call struct {
	Operation string
	Path      [][2]string
	Arguments map[string]json.RawMessage
}

// Ends a watch after its first event, because the client reads each body to its end.
type firstEvent struct{}

func (firstEvent) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := http.DefaultTransport.RoundTrip(request)
	if err == nil && isWatch(response) {
		defer response.Body.Close()
		for lines := bufio.NewScanner(response.Body); lines.Scan(); {
			if data, found := strings.CutPrefix(lines.Text(), "data: "); found {
				response.Body = io.NopCloser(strings.NewReader(data))
				break
			}
		}
	}
	return response, err
}

func isWatch(response *http.Response) bool {
	return strings.HasPrefix(response.Header.Get("Content-Type"), "text/event-stream")
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func method(name string, owners ...any) reflect.Value {
	for _, owner := range owners {
		kind := reflect.TypeOf(owner)
		for index := range kind.NumMethod() {
			if strings.EqualFold(strings.Trim(kind.Method(index).Name, "_"), name) {
				return reflect.ValueOf(owner).Method(index)
			}
		}
	}
	panic("unknown method " + name)
}

func decoded(data []byte, kind reflect.Type) reflect.Value {
	if kind == reflect.TypeFor[*os.File]() {
		return reflect.ValueOf(must(os.Open(string(bytes.Trim(data, `"`)))))
	}
	value := reflect.New(kind)
	return must(value.Elem(), json.Unmarshal(data, value.Interface()))
}

func perform(client *kv.APIClient, token context.Context, wanted call) map[string]any {
	inPath := []reflect.Value{reflect.ValueOf(token)}
	for _, parameter := range wanted.Path {
		inPath = append(inPath, reflect.ValueOf(parameter[1]))
	}
	begin := method(wanted.Operation, client.KeysAPI, client.NodeAPI, client.AdminAPI)
	request := begin.Call(inPath)[0]
	for name, data := range wanted.Arguments {
		set := method(name, request.Interface())
		request = set.Call([]reflect.Value{decoded(data, set.Type().In(0))})[0]
	}
	returned := request.MethodByName("Execute").Call(nil)
	response := returned[len(returned)-2].Interface().(*http.Response)
	err, _ := returned[len(returned)-1].Interface().(error)
	if response == nil {
		panic(err)
	}
	body := must(io.ReadAll(response.Body))
	var result any
	var failure *kv.GenericOpenAPIError
	switch {
	case isWatch(response):
		result = decoded(body, reflect.TypeFor[kv.WatchData]()).Interface()
	case errors.As(err, &failure) && failure.Model() != nil:
		result = failure.Model()
	case err != nil:
		result = err.Error()
	case len(returned) == 3:
		result = returned[0].Interface()
	}
	if file, isFile := result.(*os.File); isFile {
		result = string(must(io.ReadAll(file)))
	}
	return map[string]any{"status": response.StatusCode, "body": string(body), "result": result}
}

func main() {
	configuration := kv.NewConfiguration()
	configuration.Servers[0].URL = os.Getenv("KVP2P_URL")
	configuration.HTTPClient = &http.Client{Transport: firstEvent{}}
	client := kv.NewAPIClient(configuration)
	token := context.WithValue(context.Background(), kv.ContextAccessToken, os.Getenv("KVP2P_TOKEN"))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		wanted := decoded(lines.Bytes(), reflect.TypeFor[call]()).Interface().(call)
		os.Stdout.Write(append(must(json.Marshal(perform(client, token, wanted))), '\n'))
	}
}
