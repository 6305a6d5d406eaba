// Command porcupine checks histories of registers for linearizability. See ../src/linearize.rs.
//
// Its argument is a JSON file that maps each register's name to its operations. It prints a line for each
// register that does not pass, and saves a diagram of that register's history next to the file.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// An operation is valid if the register equals Is and differs from IsNot. It then stores Set.
// All three are optional. An empty register has the value -1.
type operation struct {
	Call, Return   int64
	Is, IsNot, Set *int64
	Text           string
}

var register = porcupine.Model{
	Init: func() any { return int64(-1) },
	Step: func(state, input, _ any) (bool, any) {
		value, op := state.(int64), input.(operation)
		valid := (op.Is == nil || *op.Is == value) && (op.IsNot == nil || *op.IsNot != value)
		if op.Set != nil {
			value = *op.Set
		}
		return valid, value
	},
	DescribeOperation: func(input, _ any) string { return input.(operation).Text },
}

func main() {
	text, err := os.ReadFile(os.Args[1])
	must(err)
	var histories map[string][]operation
	must(json.Unmarshal(text, &histories))
	for name, operations := range histories {
		var history []porcupine.Operation
		// The diagram needs concurrent operations in different rows.
		rowEnd := map[int]int64{}
		for _, op := range operations {
			row := 0
			for rowEnd[row] > op.Call {
				row++
			}
			rowEnd[row] = op.Return
			history = append(history, porcupine.Operation{ClientId: row, Input: op, Call: op.Call, Return: op.Return})
		}
		if result, info := porcupine.CheckOperationsVerbose(register, history, time.Minute); result != porcupine.Ok {
			diagram := fmt.Sprintf("%s.%s.html", os.Args[1], name)
			must(porcupine.VisualizePath(register, info, diagram))
			fmt.Printf("register %s: %s, see %s\n", name, result, diagram)
		}
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
