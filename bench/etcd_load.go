// Calls of etcd's own client without end, until this process is killed: etcd.py builds and starts it.
//
// Arguments and output are those of marble_load.py.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"os"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

const (
	batchRows = 1000
	changes   = 5000
	houses    = 16
	items     = 1000
	stride    = 7919
)

var (
	background = context.Background()
	value      string
	rows       int64
	count      int64
)

type step func() error

// tally has how long the calls of one caller took.
type tally struct {
	sync.Mutex
	taken []time.Duration
}

func (t *tally) clear() []time.Duration {
	t.Lock()
	defer t.Unlock()
	had := t.taken
	t.taken = nil
	return had
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func name(key int64) string { return fmt.Sprintf("%08d", key) }

func next() string { return name(atomic.AddInt64(&count, 1) * stride % rows) }

// connect returns a client of the leader alone, once there is one: no other node then has to pass anything on.
func connect(endpoints []string) *clientv3.Client {
	all, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	must(err)
	defer all.Close()
	limited, cancel := context.WithTimeout(background, 30*time.Second)
	defer cancel()
	_, err = all.Get(limited, "any")
	must(err)
	for _, endpoint := range endpoints {
		status, err := all.Status(limited, endpoint)
		must(err)
		if status.Leader == status.Header.MemberId {
			leader, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
			must(err)
			return leader
		}
	}
	log.Fatal("no node leads")
	return nil
}

func succeeded(answer *clientv3.TxnResponse, err error) error {
	if err == nil && !answer.Succeeded {
		return errors.New("the transaction did not take effect")
	}
	return err
}

func putBatch(etcd *clientv3.Client, first int64) error {
	puts := make([]clientv3.Op, batchRows)
	for i := range puts {
		puts[i] = clientv3.OpPut(name((first+int64(i))%rows), value)
	}
	return succeeded(etcd.Txn(background).Then(puts...).Commit())
}

func getMany(etcd *clientv3.Client) error {
	gets := make([]clientv3.Op, batchRows)
	for i := range gets {
		gets[i] = clientv3.OpGet(next())
	}
	return succeeded(etcd.Txn(background).Then(gets...).Commit())
}

func transact(etcd *clientv3.Client, caller int) step {
	key, last := fmt.Sprintf("key%d", caller), 0
	_, err := etcd.Put(background, key, "0")
	must(err)
	return func() error {
		same := clientv3.Compare(clientv3.Value(key), "=", strconv.Itoa(last))
		last++
		return succeeded(etcd.Txn(background).If(same).Then(clientv3.OpPut(key, strconv.Itoa(last))).Commit())
	}
}

// order takes ten items from their stock: it reads them, and writes them if nobody else has done so meanwhile.
func order(etcd *clientv3.Client, caller int) step {
	house, number := caller%houses, 0
	for item := 0; item < items; item++ {
		_, err := etcd.Put(background, fmt.Sprintf("stock%d-%d", house, item), "1000000000")
		must(err)
	}
	return func() error {
		taken := make([]string, 10)
		gets := make([]clientv3.Op, 10)
		for i, item := range rand.Perm(items)[:10] {
			from := house
			if i == 0 && number%10 == 0 {
				from = 0
			}
			taken[i] = fmt.Sprintf("stock%d-%d", from, item)
			gets[i] = clientv3.OpGet(taken[i])
		}
		number++
		for {
			found, err := etcd.Txn(background).Then(gets...).Commit()
			if err != nil {
				return err
			}
			same := make([]clientv3.Cmp, 10)
			puts := []clientv3.Op{clientv3.OpPut(fmt.Sprintf("order%d-%d-%d", house, caller, number), strings.Join(taken, " "))}
			for i, key := range taken {
				there := found.Responses[i].GetResponseRange().Kvs[0]
				count, err := strconv.Atoi(string(there.Value))
				must(err)
				same[i] = clientv3.Compare(clientv3.ModRevision(key), "=", there.ModRevision)
				puts = append(puts, clientv3.OpPut(key, strconv.Itoa(count-1)))
			}
			answer, err := etcd.Txn(background).If(same...).Then(puts...).Commit()
			if err != nil || answer.Succeeded {
				return err
			}
		}
	}
}

// lease does what etcd's lock does while nobody else wants it.
func lease(etcd *clientv3.Client, caller int) step {
	key := fmt.Sprintf("lease%d-%d", os.Getpid(), caller)
	return func() error {
		granted, err := etcd.Grant(background, 60)
		if err != nil {
			return err
		}
		free := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
		put := clientv3.OpPut(key, "me", clientv3.WithLease(granted.ID))
		if err := succeeded(etcd.Txn(background).If(free).Then(put).Commit()); err != nil {
			return err
		}
		_, err = etcd.Revoke(background, granted.ID)
		return err
	}
}

func lock(etcd *clientv3.Client) step {
	session, err := concurrency.NewSession(etcd)
	must(err)
	mutex := concurrency.NewMutex(session, fmt.Sprintf("lock%d", os.Getpid()))
	return func() error {
		if err := mutex.Lock(background); err != nil {
			return err
		}
		return mutex.Unlock(background)
	}
}

func live(etcd *clientv3.Client) step {
	watch := etcd.Watch(background, "0", clientv3.WithRange(":"), clientv3.WithCreatedNotify())
	<-watch
	return func() error {
		key, written := next(), make(chan error, 1)
		go func() {
			_, err := etcd.Put(background, key, value)
			written <- err
		}()
		for answer := range watch {
			for _, event := range answer.Events {
				if string(event.Kv.Key) == key {
					return <-written
				}
			}
		}
		return errors.New("the watch ended")
	}
}

func history(etcd *clientv3.Client) step {
	before, err := etcd.Put(background, name(0), value)
	must(err)
	var writers sync.WaitGroup
	for writer := 0; writer < 50; writer++ {
		writers.Add(1)
		go func() {
			defer writers.Done()
			for i := 0; i < changes/50; i++ {
				_, err := etcd.Put(background, next(), value)
				must(err)
			}
		}()
	}
	writers.Wait()
	return func() error {
		watching, cancel := context.WithCancel(background)
		defer cancel()
		found, first := 0, before.Header.Revision+1
		for answer := range etcd.Watch(watching, "0", clientv3.WithRange(":"), clientv3.WithRev(first)) {
			if found += len(answer.Events); found >= changes {
				return nil
			}
		}
		return errors.New("the watch ended")
	}
}

func get(etcd *clientv3.Client, key string, wanted int, options ...clientv3.OpOption) error {
	answer, err := etcd.Get(background, key, options...)
	if err == nil && len(answer.Kvs) != wanted {
		return errors.New("a row is missing")
	}
	return err
}

func begin(etcd *clientv3.Client, work string, caller int) step {
	switch work {
	case "get", "aio":
		return func() error { return get(etcd, next(), 1) }
	case "get_local":
		return func() error { return get(etcd, next(), 1, clientv3.WithSerializable()) }
	case "between":
		return func() error { return get(etcd, next()[:7], 10, clientv3.WithPrefix()) }
	case "mixed":
		write, calls := begin(etcd, "write", caller), 0
		return func() error {
			if calls++; calls%10 == 1 {
				return write()
			}
			return get(etcd, next(), 1)
		}
	case "get_many":
		return func() error { return getMany(etcd) }
	case "write", "write_async":
		return func() error {
			_, err := etcd.Put(background, next(), value)
			return err
		}
	case "batch":
		return func() error { return putBatch(etcd, atomic.AddInt64(&count, 1)*batchRows) }
	case "txn", "aio_txn":
		return transact(etcd, caller)
	case "order":
		return order(etcd, caller)
	case "lease":
		return lease(etcd, caller)
	case "lock":
		return lock(etcd)
	case "live":
		return live(etcd)
	case "history":
		return history(etcd)
	}
	log.Fatalf("what is %s?", work)
	return nil
}

func report(tallies []tally, seconds float64) {
	wait := time.Duration(seconds * float64(time.Second))
	if wait < time.Second {
		time.Sleep(wait)
	} else {
		time.Sleep(time.Second)
	}
	for i := range tallies {
		tallies[i].clear()
	}
	begun := time.Now()
	fmt.Println("start")
	time.Sleep(wait)
	var taken []time.Duration
	for ; len(taken) == 0; time.Sleep(time.Millisecond) {
		for i := range tallies {
			taken = append(taken, tallies[i].clear()...)
		}
	}
	lasted := time.Since(begun).Seconds()
	sort.Slice(taken, func(i, j int) bool { return taken[i] < taken[j] })
	must(json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"calls":  float64(len(taken)),
		"rate":   float64(len(taken)) / lasted,
		"p50_ms": taken[len(taken)/2].Seconds() * 1e3,
		"p99_ms": taken[len(taken)*99/100].Seconds() * 1e3,
	}))
}

func main() {
	endpoints, work := strings.Split(os.Args[1], ","), os.Args[2]
	callers, err := strconv.Atoi(os.Args[3])
	must(err)
	seconds, err := strconv.ParseFloat(os.Args[4], 64)
	must(err)
	rows, err = strconv.ParseInt(os.Args[5], 10, 64)
	must(err)
	random := make([]byte, 1024)
	rand.Read(random)
	value = string(random)
	etcd := connect(endpoints)
	if work == "fill" {
		for first := int64(0); first < rows; first += batchRows {
			must(putBatch(etcd, first))
		}
		return
	}
	steps, tallies := make([]step, callers), make([]tally, callers)
	for i := range steps {
		steps[i] = begin(etcd, work, i)
	}
	for i := range steps {
		go func(call step, own *tally) {
			for {
				since := time.Now()
				must(call())
				own.Lock()
				own.taken = append(own.taken, time.Since(since))
				own.Unlock()
			}
		}(steps[i], &tallies[i])
	}
	report(tallies, seconds)
	select {}
}
