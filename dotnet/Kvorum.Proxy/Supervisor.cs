using System;
using System.Diagnostics;
using System.Net;
using System.Net.Sockets;
using System.Threading;

namespace Kvorum
{
    /// <summary>
    /// Keeps a proxy running on one port. The listening socket belongs to this process and is only lent to each
    /// child, so no other process can take the port between two of them and receive the clients' password.
    /// </summary>
    internal sealed class Supervisor
    {
        private const int Backlog = 4096;
        private const int FirstDelayMs = 100;
        private const int LongestDelayMs = 5000;
        // A child that has run this long is restarted without a delay.
        private const int StableMs = 10000;
        // Clients that have waited this long for a child are closed. Before that, closing them would only delay them.
        private const int LongestWaitMs = 2000;

        private readonly Settings settings;
        private readonly Socket listener;
        private readonly object gate = new object();
        private ChildProcess child;
        private bool isStopped;

        private Supervisor(Settings settings, Socket listener)
        {
            this.settings = settings;
            this.listener = listener;
            child = ChildProcess.Start(settings, listener);
        }

        internal string Address => listener.LocalEndPoint.ToString();

        /// <summary>Returns when the first child accepts clients.</summary>
        internal static Supervisor Start(Settings settings)
        {
            Socket listener = Listen(settings.Port);
            Supervisor supervisor;
            try
            {
                supervisor = new Supervisor(settings, listener);
            }
            catch
            {
                listener.Close();
                throw;
            }
            // The end of the process closes the child's input anyway, but IIS replaces an application within a process.
            AppDomain.CurrentDomain.DomainUnload += (sender, arguments) => supervisor.Stop();
            new Thread(supervisor.Run) { IsBackground = true, Name = "Kvorum supervisor" }.Start();
            return supervisor;
        }

        private static Socket Listen(int port)
        {
            Socket listener = new Socket(AddressFamily.InterNetwork, SocketType.Stream, ProtocolType.Tcp);
            try
            {
                if (Native.IsWindows)
                {
                    listener.ExclusiveAddressUse = true;
                    Native.ForbidInheritance(listener.Handle);
                }
                listener.Blocking = false;
                listener.Bind(new IPEndPoint(IPAddress.Loopback, port));
                listener.Listen(Backlog);
                return listener;
            }
            catch (SocketException error)
            {
                listener.Close();
                throw new KvorumProxyException($"cannot listen on 127.0.0.1:{port}: {error.Message}", error);
            }
        }

        private void Stop()
        {
            lock (gate)
            {
                isStopped = true;
                child?.CloseInput();
            }
        }

        private void Run()
        {
            int delayMs = 0;
            Stopwatch absence = new Stopwatch();
            while (true)
            {
                Stopwatch age = Stopwatch.StartNew();
                if (child != null)
                {
                    int exitCode = child.WaitForExit();
                    absence.Restart();
                    lock (gate)
                    {
                        child.Dispose();
                        child = null;
                        if (isStopped)
                        {
                            return;
                        }
                    }
                    KvorumProxy.Report($"Kvorum's proxy has exited with code {exitCode}");
                }
                if (age.ElapsedMilliseconds >= StableMs)
                {
                    delayMs = 0;
                }
                KvorumProxy.Report($"Kvorum's proxy restarts in {delayMs} ms");
                Thread.Sleep(delayMs);
                Restart(absence.ElapsedMilliseconds >= LongestWaitMs);
                delayMs = Math.Min(Math.Max(2 * delayMs, FirstDelayMs), LongestDelayMs);
            }
        }

        private void Restart(bool isLate)
        {
            lock (gate)
            {
                if (isStopped)
                {
                    return;
                }
                if (isLate)
                {
                    DiscardWaitingClients();
                }
                try
                {
                    child = ChildProcess.Start(settings, listener);
                }
                catch (KvorumProxyException error)
                {
                    KvorumProxy.Report(error.Message);
                }
            }
        }

        /// <summary>They may have given up on their requests, which would then overwrite newer data.</summary>
        private void DiscardWaitingClients()
        {
            for (int attempt = 0; attempt < Backlog && listener.Poll(0, SelectMode.SelectRead); attempt++)
            {
                try
                {
                    listener.Accept().Close();
                }
                catch (SocketException)
                {
                    // That client has already left.
                }
            }
        }
    }
}
